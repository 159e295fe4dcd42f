import pytest

from disttrain.tasks.data.preferences import AnswersConfig
from tests.tasks.data.chats import save_tokenizer, write_lines


@pytest.fixture(scope="session")
def chat(tmp_path_factory):
    """The folder of a small tokenizer with a chat template."""
    folder = tmp_path_factory.mktemp("chat")
    save_tokenizer(folder)
    return str(folder)


@pytest.fixture(scope="session")
def chat_tokenizer(chat):
    return pytest.importorskip("transformers").AutoTokenizer.from_pretrained(chat)


@pytest.fixture
def build(tmp_path, chat):
    """Builds the corpus of some rows, or of a file. ``template`` is the text of a chat template."""

    def build(lines, config=AnswersConfig, tokenizer=chat, sequence_length=200, template=None, **settings):
        path = lines if isinstance(lines, str) else write_lines(tmp_path / "rows.jsonl", lines)
        if template is not None:
            (tmp_path / "template.jinja").write_text(template)
            settings["chat_template"] = str(tmp_path / "template.jinja")
        return config(paths=[path], tokenizer=tokenizer, sequence_length=sequence_length, **settings).build(seed=0)

    return build
