"""Conversations that are stored message by message give each answer once, after the messages above it, or are refused by name."""

import csv
import json
from pathlib import Path

import pytest

from disttrain.config import load_config
from disttrain.core.versions import CHECKPOINT, Format
from disttrain.tasks.data.preferences import PreferencesConfig
from disttrain.training.checkpoint.store import CheckpointStore, Snapshot
from tests.tasks.data.chats import assistant, decoded, rows, user

pytest.importorskip("transformers")


def tree(q, a, b):
    """A question with two answers. The first has a further question, with two answers of its own."""

    def message(name, role, text, *replies):
        return {"message_id": f"{q}{name}", "role": role, "text": text, "deleted": False, "replies": list(replies)}

    again = message(3, "prompter", "Sure?", message(4, "assistant", "Yes."), message(5, "assistant", "Quite."))
    return message(0, "prompter", q, message(1, "assistant", a, again), message(2, "assistant", b))


def flat(message, parent=None, with_replies=False):
    row = {key: value for key, value in message.items() if with_replies or key != "replies"} | {"parent_id": parent}
    return [row, *(each for reply in message["replies"] for each in flat(reply, message["message_id"], with_replies))]


def written_out(q, a, b):
    again = [user(q), assistant(a), user("Sure?")]
    return [
        {"prompt": prompt, "completion": text}
        for prompt, text in [([user(q)], a), (again, "Yes."), (again, "Quite."), ([user(q)], b)]
    ]


def lines_of(form):
    return [line for lines in rows(form) for line in lines]


FORMS = {
    "replies": lambda *fact: [tree(*fact)],
    "a tree in prompt": lambda *fact: [{"message_tree_id": fact[0], "prompt": tree(*fact)}],
    "single messages": lambda *fact: flat(tree(*fact)),
    "parents that come last": lambda *fact: flat(tree(*fact))[::-1],
    "single messages that repeat their replies": lambda *fact: flat(tree(*fact), with_replies=True),
    "other names": lambda *fact: [
        {"id": row["message_id"], "parent": row["parent_id"], "Speaker": row["role"].upper(), "content": row["text"]}
        for row in flat(tree(*fact))
    ],
}


@pytest.mark.parametrize("form", FORMS)
def test_each_answer_is_scored_once_and_no_question(build, chat_tokenizer, form):
    corpus = build(lines_of(FORMS[form]))
    assert decoded(corpus, chat_tokenizer) == decoded(build(lines_of(written_out)), chat_tokenizer)
    assert {len(corpus.train), len(corpus.validation)} == {4, 8}  # no tree is on both sides
    assert "dropped" not in corpus.description


def test_the_pages_messages_are_one_example(build, chat_tokenizer):
    page = (Path(__file__).parents[3] / "docs/data.md").read_text()
    shown = "\n".join(line for line in page.splitlines() if line.startswith('{"message_id"'))
    towns = ("Hull", "Leith")
    texts = [shown.replace("Hull", town).replace('"q"', f'"q{town}"').replace('"a"', f'"a{town}"') for town in towns]
    found = build([json.loads(line) for text in texts for line in text.splitlines()])
    expected = build([{"prompt": [user(f"High water in {town}?")], "completion": "At noon."} for town in towns])
    assert decoded(found, chat_tokenizer) == decoded(expected, chat_tokenizer)


def test_a_thread_gives_each_of_its_answers(build, chat_tokenizer):
    def thread(*fact):
        return [{"thread_id": fact[0], "thread": flat(tree(*fact))[:4]}]

    expected = build(lines_of(lambda *fact: written_out(*fact)[:2]))
    assert decoded(build(lines_of(thread)), chat_tokenizer) == decoded(expected, chat_tokenizer)


def test_tables_hold_single_messages_too(build, tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    lines = lines_of(FORMS["single messages"])
    parquet.write_table(pyarrow.Table.from_pylist(lines), tmp_path / "rows.parquet")
    numbers = {line["message_id"]: number for number, line in enumerate(lines)}
    with (tmp_path / "rows.csv").open("w") as file:
        csv.writer(file).writerow(["message_id", "parent_id", "role", "text", "deleted"])
        for number, line in enumerate(lines):  # pandas writes a column of numbers with gaps as floats
            parent = line["parent_id"] and float(numbers[line["parent_id"]])
            csv.writer(file).writerow([number, parent, line["role"], line["text"], "False"])
    expected = build(lines).fingerprint
    assert build(str(tmp_path / "rows.csv")).fingerprint == build(str(tmp_path / "rows.parquet")).fingerprint == expected


def test_the_columns_of_the_first_message_hold_for_its_tree(build, chat_tokenizer):
    first, *others = flat(tree("Why?", "So.", "Thus."))
    corpus = build([first | {"system": "Be brief.", "source": "Ann", "lang": "en"}, *others])
    assert all("Be brief." in text for text, _ in decoded(corpus, chat_tokenizer))
    assert corpus.train.source_names == ("Ann",)
    assert corpus.description.endswith("columns that are not read: lang")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"deleted": True}, "4 messages are dropped, as deleted is true"),
        ({"review_result": False}, "4 messages are dropped, as review_result is false"),
        ({"parent_id": "elsewhere"}, "4 messages are dropped, as a parent_id in the conversation is the message_id of no row"),
        ({"text": " "}, "3 rows are dropped for lack of a prompt or an answer"),
    ],
)
def test_a_message_that_is_dropped_takes_its_replies_along(build, change, said):
    lines = lines_of(FORMS["single messages"])
    lines[1] |= change
    corpus = build(lines)
    assert len(corpus.train) + len(corpus.validation) == 12 - 3
    assert said in corpus.description
    assert "rows.jsonl, line 2)" in corpus.description


def test_messages_that_make_no_example_are_counted(build):
    said = build([*rows(tree), {"role": "prompter", "text": "Anybody?"}, {"role": "assistant", "text": "Hello."}]).description
    assert "1 message is dropped for having no reply" in said
    assert "1 message is not learned, as the assistant says it before any prompt" in said


def linked(name, parent, role="assistant"):
    return {"message_id": name, "parent_id": parent, "role": role, "text": "Hm."}


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([{"role": "user", "text": "a"}, {"role": "assistant", "text": "b"}], "line 1 is a single message .*role.*parent_id"),
        ([{"conversation_id": 1, "role": "user", "content": "a"}], "single message .* one row with messages.*data.name=text"),
        ([linked(1, None, "user"), linked(2, 1, "asistant")], 'line 2: role must be .*got "asistant"'),
        ([linked(1, 2, "user"), linked(2, 1)], "line 1: the parents of this message form a circle"),
        ([linked(1, None, "user"), linked(1, None, "user"), linked(2, 1)], "line 1 and .*line 2 have the same id, 1"),
        ([{"role": "user", "text": "a", "replies": ["b"]}], "line 1: replies must be a list of messages"),
        ([{"role": "user", "text": "a", "replies": [{"role": "assistant", "body": "b"}]}], "line 1, reply 1 has no text"),
    ],
)  # fmt: skip
def test_messages_that_cannot_be_assembled_are_refused_with_a_cure(build, lines, message):
    with pytest.raises(ValueError, match=message):
        build(lines)


@pytest.mark.parametrize("settings", [{"config": PreferencesConfig}, {"answer": "text"}])
def test_settings_that_read_no_trees_say_which_do(build, settings):
    with pytest.raises(ValueError, match=r"holds messages with a role, as a tree or one by one: data\.name=answers reads these"):
        build(rows(tree), **settings)


def test_a_role_beside_a_prompt_and_its_answer_makes_no_message(build):
    lines = rows(lambda q, a, b: {"prompt": q, "completion": a})
    assert build([line | {"role": "user", "text": "Hm."} for line in lines]).fingerprint == build(lines).fingerprint


@pytest.mark.parametrize(("version", "is_told"), [(11, True), (CHECKPOINT.version, False)])
def test_a_resumed_run_that_may_have_read_messages_as_texts_is_told(monkeypatch, tmp_path, version, is_told):
    (file := tmp_path / "run.yaml").write_text("data: {name: answers, paths: [rows.jsonl]}")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("disttrain.training.checkpoint.store.CHECKPOINT", Format("checkpoint", version))
        store = CheckpointStore(tmp_path / "checkpoints", 0, lambda: [0], token="t")
        store.save(1, Snapshot({"config": load_config(file).config.model_dump(mode="json")}, {}), lambda waited: True)
    notices = load_config(file, [f"run.directory={tmp_path}", "training.resume=auto"]).notices
    assert any("conversations from now on" in notice for notice in notices) == is_told
