"""Finds, compares and exports the files of a tokenizer: "bytes", a ``tokenizer.json``, a folder, or a name on Hugging Face.

An argument called ``place`` is a result of :func:`locate`: the tokenizer's folder, or a lone ``tokenizer.json``.
"""

import json
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain.core.disk import sha256_of_file
from disttrain.tasks import huggingface_files

BYTES = "bytes"
TOKENIZER_FILE = "tokenizer.json"
TOKENIZER_SETTINGS = "tokenizer_config.json"
TEMPLATE_FILE = "chat_template.jinja"
VOCABULARIES = (TOKENIZER_FILE, "vocab.json", "vocab.txt", "*.model")
END_OF_TEXT = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]")
"""Usual names of the end-of-text token, in the order they are tried: tokenizer.json does not mark it."""


def locate(tokenizer: str, revision: str | None = None) -> Path:
    """Returns the folder of a tokenizer, or its file if that stands alone. A name on Hugging Face is fetched."""
    path = Path(tokenizer).expanduser()
    if path.is_file():
        return path.parent if path.name == TOKENIZER_FILE and (path.parent / TOKENIZER_SETTINGS).is_file() else path
    if huggingface_files.is_name(tokenizer) and path.suffix.lower() != ".json":
        path = huggingface_files.tokenizer_files(tokenizer, revision).folder
    if not any(any(path.glob(pattern)) for pattern in VOCABULARIES):
        allowed = '"bytes", a tokenizer.json, or a folder or a name on Hugging Face with one'
        raise ValueError(f"tokenizer {tokenizer}: no such file as {json_file(path)} (allowed: {allowed})")
    return path


def json_file(place: Path) -> Path:
    """Returns the ``tokenizer.json`` of what :func:`locate` has found. Old tokenizers have none."""
    return place / TOKENIZER_FILE if place.is_dir() else place


def load_json_tokenizer(path: Path) -> Any:
    """Loads a ``tokenizers.Tokenizer``, set to encode whole texts."""
    from tokenizers import Tokenizer  # a native library, not needed for training on bytes

    if not path.is_file():
        raise ValueError(f"there is no {path}: load the tokenizer with transformers, whose save_pretrained() writes one")
    try:
        return _for_whole_texts(Tokenizer.from_file(str(path)))
    except Exception as error:  # the library raises nothing narrower
        raise ValueError(f"{path} is not a tokenizer.json: {error}") from error


def _for_whole_texts(tokenizer: Any) -> Any:
    """Files saved for inference often cut or pad all texts to one length. From tokenizers 1.0 on, only a compiled one encodes."""
    if hasattr(tokenizer, "compile"):
        tokenizer.truncation = tokenizer.padding = None
        return tokenizer.compile()
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def ids_of(tokenizer: Any, texts: list[str], add_special_tokens: bool) -> list[list[int]]:
    encode = getattr(tokenizer, "encode_batch_fast", tokenizer.encode_batch)  # before 1.0, the other also finds offsets
    return [each.ids for each in encode(texts, add_special_tokens=add_special_tokens)]


def load_pretrained(folder: Path) -> Any:
    """Loads a folder's tokenizer with ``transformers``, which must be installed. No code from the folder is run."""
    import transformers

    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except Exception as error:  # the library raises nothing narrower
        raise ValueError(f"transformers cannot load the tokenizer in {folder}: {error}") from error
    if tokenizer.eos_token is None and hasattr(tokenizer, "backend_tokenizer"):
        tokenizer.eos_token = usual_end(tokenizer.backend_tokenizer)
    return tokenizer


def byte_tokenizer() -> Any:
    """A tokenizer whose ids are the bytes of the text. The zero byte, which separates documents, is its end-of-text token."""
    from tokenizers import Tokenizer

    return _for_whole_texts(Tokenizer.from_str(_file_of_bytes()))


def _file_of_bytes() -> str:
    """Returns that tokenizer's ``tokenizer.json``, which every version of the library reads."""
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]  # are their own letter. The others follow from U+0100 on
    others = [byte for byte in range(256) if byte not in visible]
    letters = {chr(byte if byte in visible else 256 + others.index(byte)): byte for byte in range(1, 256)}
    end = END_OF_TEXT[0]  # the only unknown letter is the zero byte's
    byte_level = {"type": "ByteLevel", "add_prefix_space": True, "trim_offsets": True, "use_regex": True}
    parts = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": byte_level | {"add_prefix_space": False},
        "decoder": byte_level,
    }
    model = {"type": "BPE", "unk_token": end, "vocab": {end: 0} | letters, "merges": []}
    return json.dumps(parts | {"model": model}, indent=2)


def settings_of(place: Path) -> dict[str, Any]:
    """Returns the contents of a folder's ``tokenizer_config.json``, if there is one."""
    path = place / TOKENIZER_SETTINGS
    if not path.is_file():
        return {}
    try:
        return dict(json.loads(path.read_bytes()).items())
    except (ValueError, AttributeError):
        raise ValueError(f"{path} is damaged: it is no object of JSON") from None


def named_end(place: Path) -> str | None:
    """Returns the end-of-text token that a folder's settings name."""
    token = settings_of(place).get("eos_token")
    return token.get("content") if isinstance(token, dict) else token


def usual_end(tokenizer: Any) -> str | None:
    """Returns the first of :data:`END_OF_TEXT` that a ``tokenizers.Tokenizer`` has."""
    return next((name for name in END_OF_TEXT if tokenizer.token_to_id(name) is not None), None)


def has_template(place: Path) -> bool:
    return (place / TEMPLATE_FILE).is_file() or bool(settings_of(place).get("chat_template"))


def is_bytes(place: Path) -> bool:
    """Whether this is the tokenizer that is exported with a model that was trained on bytes."""
    file = json_file(place)
    return file.is_file() and file.stat().st_size < 2**16 and _vocabulary(place) == byte_tokenizer().get_vocab()


def same_tokens(one: Path, other: Path) -> bool:
    """Whether each token of ``one`` has the same id in ``other``, which may have more."""
    return _vocabulary(one).items() <= _vocabulary(other).items()


def template_and_vocabulary(place: Path) -> tuple[Any, dict[str, int]]:
    file = place / TEMPLATE_FILE
    return file.read_text(encoding="utf-8") if file.is_file() else settings_of(place).get("chat_template"), _vocabulary(place)


def _vocabulary(place: Path) -> dict[str, int]:
    return load_json_tokenizer(json_file(place)).get_vocab(with_added_tokens=True)


def _files(place: Path) -> dict[str, Path]:
    """The files of a tokenizer, by the names that they have in a folder."""
    if place.is_file():
        return {TOKENIZER_FILE: place}
    return {
        file.relative_to(place).as_posix(): file
        for pattern in huggingface_files.TOKENIZER
        for file in sorted(place.glob(pattern))
    }


def digests(place: Path) -> dict[str, str]:
    """Returns the SHA-256 of each file that decides the tokens. A model's config may choose the tokenizer's class."""
    files = _files(place) | {"config.json": place / "config.json"}
    return {name: sha256_of_file(file) for name, file in files.items() if file.is_file()}


def copy_tokenizer(tokenizer: str, folder: Path, revision: str | None = None) -> None:
    """Copies a ``tokenizer.json``, and all that ``save_pretrained`` has written beside it, chat templates too."""
    place = locate(tokenizer, revision)
    for name, file in _files(place).items():
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copyfile(file, folder / name)
    settings = settings_of(place)
    if (place / "config.json").is_file() and not settings.get("tokenizer_class"):
        with suppress(ImportError):  # config.json chose the class, and with it the special tokens, but is not copied
            settings["tokenizer_class"] = type(load_pretrained(place)).__name__
            (folder / TOKENIZER_SETTINGS).write_text(json.dumps(settings, indent=2))


def export_tokenizer(tokenizer: str, folder: Path, revision: str | None = None) -> list[int]:
    """Writes the files that ``AutoTokenizer`` loads. Returns a list with the end-of-text token, empty if there is none."""
    if tokenizer == BYTES:
        (folder / TOKENIZER_FILE).write_text(_file_of_bytes())
    else:
        copy_tokenizer(tokenizer, folder, revision)
    if not (folder / TOKENIZER_FILE).is_file():
        return []
    loaded = load_json_tokenizer(folder / TOKENIZER_FILE)
    end = named_end(folder) or usual_end(loaded)
    if not (folder / TOKENIZER_SETTINGS).is_file():
        settings = {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": end,
            "pad_token": end,
            "padding_side": "left",  # where generation needs it
            "model_input_names": ["input_ids", "attention_mask"],
        }
        (folder / TOKENIZER_SETTINGS).write_text(json.dumps(settings, indent=2))
    token = None if end is None else loaded.token_to_id(end)
    return [] if token is None else [token]
