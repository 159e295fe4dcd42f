"""A tiny pretrained chat model, conversations for it, and a hub on the loopback that serves it."""

import hashlib
import json
import textwrap
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

import pytest
import torch

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
VOCABULARY = 300
TEMPLATE = (
    "{% for m in messages %}<start>{{ m.role }}\n{{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}<start>assistant\n{% endif %}"
)
GENERATION = {"eos_token_id": 1, "pad_token_id": 1, "temperature": 0.7, "max_new_tokens": 5}
"""With a temperature but no sampling, as in many published files, which transformers loads and refuses to save."""


def save_model(folder, seed=0, dtype=torch.bfloat16):
    """Writes a llama with tied embeddings, as such models are published: in bfloat16, with tokenizer and chat template."""
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    tokens = ["<start>", "<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    raw = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    raw.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    raw.decoder = decoders.ByteLevel()
    raw.add_special_tokens(["<start>", "<end>"])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=raw, eos_token="<end>", pad_token="<end>")
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    settings = transformers.LlamaConfig(
        vocab_size=VOCABULARY, tie_word_embeddings=True, initializer_range=0.2, bos_token_id=0, eos_token_id=1, **sizes
    )
    torch.manual_seed(seed)
    transformers.LlamaForCausalLM(settings).to(dtype).save_pretrained(folder)
    (folder / "generation_config.json").write_text(json.dumps(GENERATION))
    return folder


def write_config(folder, model, preference=False):
    """Writes 40 conversations, or pairs of answers, and a config that trains ``model`` on them for 4 steps."""
    rows = []
    for number in range(40):
        question = [{"role": "user", "content": f"{number} + 1?"}]
        answer = [{"role": "assistant", "content": f"{number + 1}" + "!" * (number % 7)}]
        wrong = [{"role": "assistant", "content": "no"}]
        rows.append({"prompt": question, "chosen": answer, "rejected": wrong} if preference else {"messages": question + answer})
    name = "preferences" if preference else "answers"
    (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = {
        "model": {"name": "huggingface"} | model,
        "data": {"name": name, "paths": [str(folder / f"{name}.jsonl")], "sequence_length": 64, "validation_ratio": 0.3},
        "objective": {"name": "preference" if preference else "next_token"},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "training": {"steps": 4, "batch_size": 4, "validate_every": 2, "validation_batches": 2},
        "checkpoint": {"every": 2},
        "recording": {"report": False},
    }
    (folder / f"{name}.yaml").write_text(json.dumps(config))
    return folder / f"{name}.yaml"


def run_a_trainer(base, folder, with_adapter):
    """Makes two steps with transformers' Trainer, which leaves a checkpoint and the saved model in ``folder``."""
    import peft
    import transformers

    from disttrain.tasks.models import four_bits

    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    if with_adapter:
        if four_bits.is_installed():
            four_bits.library()
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules="all-linear", modules_to_save=["model.norm"]))
    rows = [{"input_ids": row, "labels": row} for row in torch.arange(64).view(8, 8)]
    arguments = transformers.TrainingArguments(folder, max_steps=2, learning_rate=0.05, use_cpu=True, report_to="none")
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    model.generation_config.temperature = None
    trainer = transformers.Trainer(model, arguments, train_dataset=rows, processing_class=tokenizer)
    trainer.train()
    trainer.save_model()
    return folder


def follow_the_hint(capsys):
    """Runs the code with which the last export has ended; returns its names."""
    code, names = capsys.readouterr().out.rpartition("in Python:")[2], {}
    exec(textwrap.dedent(code), names)
    assert capsys.readouterr().out.startswith(("The ", "[{'role': 'user', 'content': 'Hello!'}, {'role': 'assistant'"))
    return names


class Hub(ThreadingHTTPServer):
    """Answers the two requests that the client makes, with the statuses and headers that its source expects of the hub."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.commits, self.main, self.gated, self.fetched = {}, {}, set(), []
        self.status = None
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def push(self, name, files):
        """Makes a new commit on main, of a folder's files or a dict; returns its hash."""
        if not isinstance(files, dict):
            files = {path.name: path.read_bytes() for path in files.iterdir()}
        self.main[name] = sha = hashlib.sha1(repr(files).encode()).hexdigest()
        self.commits[name, sha] = files
        return sha

    def close(self):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub, path = self.server, unquote(urlsplit(self.path).path)
        about = path.startswith("/api/models/")
        parts = path.removeprefix("/api/models").strip("/").split("/")
        if len(parts) < 4:  # the client also asks for things that are about no repository
            self.answer(404)
            return
        owner, model, _, revision, *file = parts
        name = f"{owner}/{model}"
        sha = hub.main.get(name) if revision == "main" else revision
        if hub.status:
            self.answer(hub.status)
        elif name not in hub.main:  # the hub does not tell a stranger whether a repository is private or missing
            self.answer(401, {"X-Error-Message": "Invalid username or password."})
        elif (name, sha) not in hub.commits:
            self.answer(404, {"X-Error-Code": "RevisionNotFound"})
        elif about:  # this is public for gated ones too
            siblings = [{"rfilename": each} for each in hub.commits[name, sha]]
            self.answer(200, {}, json.dumps({"id": name, "sha": sha, "siblings": siblings}).encode())
        elif name in hub.gated:
            self.answer(401, {"X-Error-Code": "GatedRepo"})
        else:
            content = hub.commits[name, sha]["/".join(file)]
            hub.fetched += ["/".join(file)] * (self.command == "GET")
            self.answer(200, {"X-Repo-Commit": sha, "ETag": f'"{hashlib.sha1(content).hexdigest()}"'}, content)

    def do_HEAD(self):
        self.do_GET()

    def answer(self, status, headers=(), body=b""):
        self.send_response(status)
        for key, value in (dict(headers) | {"Content-Length": len(body)}).items():
            self.send_header(key, value)
        self.end_headers()
        self.wfile.write(body * (self.command == "GET"))

    def log_message(self, *arguments):
        pass


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A hub and an empty cache, for this process and for those that it starts. The client reads its variables when imported."""
    constants = pytest.importorskip("huggingface_hub.constants")
    server = Hub()
    variables = {
        "HF_ENDPOINT": server.endpoint,
        "HF_HUB_CACHE": str(tmp_path / "hub"),
        "HF_ASSETS_CACHE": str(tmp_path / "assets"),
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setattr(constants, name.replace("HF_ENDPOINT", "ENDPOINT"), value)
    monkeypatch.delenv("HF_HUB_ETAG_TIMEOUT", raising=False)  # the client overflows if it is very long
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)
    template = server.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
    downloads = pytest.importorskip("huggingface_hub.file_download")  # before 1.0, it keeps a copy of the template
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    monkeypatch.setattr(downloads, "HUGGINGFACE_CO_URL_TEMPLATE", template, raising=False)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr("disttrain.tasks.huggingface_files._unanswered", set())
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    # Before 1.0, the client keeps its connection for all tests, and decides once whether that is offline.
    forget_connection = getattr(pytest.importorskip("huggingface_hub.utils"), "reset_sessions", lambda: None)
    forget_connection()
    yield server
    server.close()
    forget_connection()
