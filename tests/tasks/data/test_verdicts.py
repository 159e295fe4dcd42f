"""An answer that a row marks as bad is not imitated. What a row has and the run does not read is named."""

import pytest

from disttrain.tasks.data.preferences import PreferencesConfig
from tests.tasks.data.chats import MARKED, UNMARKED, assistant, decoded, rows, sequences, user

pytest.importorskip("transformers")

END = "<|im_end|>\n"
MARKED_WITH_HEADER = (
    "{% for m in messages %}{% if m.role == 'user' %}<s>{{ m.content }}{% else %}"
    "{% generation %}<|im_start|>{{ m.content }}<|im_end|>\n{% endgeneration %}{% endif %}{% endfor %}"
    "{{ '<|im_start|>' if add_generation_prompt }}"
)


def labelled(column, good, bad):
    return [{"prompt": f"{n}?", "completion": "bad" if n % 2 else "ok", column: bad if n % 2 else good} for n in range(6)]


def answers(corpus):
    return {bytes(target for target in targets if target > 0) for ((_, targets),) in sequences(corpus)}


@pytest.mark.parametrize(
    ("column", "good", "bad", "settings"),
    [
        ("label", True, False, {}),
        ("Label", "TRUE", " False", {}),
        ("kto_tag", 1, 0, {}),
        ("label", 1.0, 0.0, {"label": "label"}),
        ("thumb", "1", "-1", {"label": "thumb"}),
        ("correct", "Yes", "no", {"label": "correct"}),
    ],
)
def test_answers_with_a_bad_label_are_dropped_and_counted(build, column, good, bad, settings):
    corpus = build(labelled(column, good, bad), tokenizer="bytes", **settings)
    assert answers(corpus) == {b"ok"}
    assert f"3 rows are dropped, as {column.lower()} marks the answer as bad (the first is" in corpus.description
    assert "not read" not in corpus.description


@pytest.mark.parametrize(("good", "bad"), [(1, 0), ("1.0", "-1"), ("yes", "No")])
def test_a_label_that_may_be_a_class_is_refused_until_the_user_decides(build, good, bad):
    with pytest.raises(ValueError, match=rf"line 2: label is {bad}, which may .* data.label=label .* data.label=as_kto"):
        build(labelled("label", good, bad), tokenizer="bytes")
    assert answers(build(labelled("label", good, bad), tokenizer="bytes", label="as_kto")) == {b"ok", b"bad"}


@pytest.mark.parametrize("classes", [("1", "0"), ("true", "false")])
def test_a_label_that_is_the_answer_is_no_verdict(build, classes):
    assert answers(build(labelled("label", *classes), tokenizer="bytes", answer="label")) == set(map(str.encode, classes))


def test_labels_can_be_ignored(build):
    corpus = build(labelled("label", True, False), tokenizer="bytes", label="")
    assert answers(corpus) == {b"ok", b"bad"}
    assert corpus.description.endswith("; columns that are not read: label")


def test_the_label_of_a_whole_text_is_its_class(build):
    corpus = build([{"text": word, "label": word == "ok"} for word in ("ok", "sad")], tokenizer="bytes")
    assert len(sequences(corpus)) == 2


def test_a_named_label_must_be_there_and_be_a_verdict(build):
    with pytest.raises(ValueError, match=r"line 1 has no good, which data.label names \(it has prompt, completion, label\)"):
        build(labelled("label", 1, 0), tokenizer="bytes", label="good")
    with pytest.raises(ValueError, match=r"line 1: stars must be true or false, .* \(got 5\)"):
        build(labelled("stars", 5, 1), tokenizer="bytes", label="stars")
    said = build(labelled("good", 1, None), tokenizer="bytes", label="good").description
    assert "3 rows are imitated although good is empty" in said


def test_a_chosen_answer_that_is_probably_the_worse_one_is_dropped(build):
    lines = [{"prompt": f"{n}?", "chosen": str(n), "rejected": "b", "preference": n / 4} for n in range(4)]
    corpus = build(lines, tokenizer="bytes", answer="chosen")
    assert answers(corpus) == {b"2", b"3"}
    assert "2 rows are dropped, as preference is below 0.5" in corpus.description
    assert len(answers(build(lines, tokenizer="bytes", answer="chosen", label="as_kto"))) == 4


def corrected(**mark):
    return [assistant("Go.") | mark, user("Please."), assistant("Yes.") | {"weight": 1}]


@pytest.mark.parametrize("mark", [{"weight": 0}, {"loss_weight": 0.0}, {"Weight": "0"}, {"train": False}, {"masked": True}])
def test_a_turn_without_weight_is_read_and_not_scored(build, chat_tokenizer, mark):
    corpus = build(rows(lambda q, a, b: {"messages": [user(q), *corrected(**mark)]}))
    assert {("Go." in text, scored) for text, scored in decoded(corpus, chat_tokenizer)} == {(True, f"Yes.{END}")}
    assert "3 rows are learned without the turns of weight 0" in corpus.description


@pytest.mark.parametrize(
    ("form", "settings", "expected"),
    [
        ("messages", {"template": MARKED}, f"Yes.{END}"),
        ("messages", {"template": MARKED_WITH_HEADER}, f"<|im_start|>Yes.{END}"),
        ("messages", {"loss_on": "all"}, f"assistant\n¦<|im_start|>user\nPlease.{END}<|im_start|>assistant\nYes.{END}"),
        ("completion", {}, f"<|im_start|>user\nPlease.{END}<|im_start|>assistant\nYes.{END}"),
    ],
)
def test_a_weight_holds_however_the_scored_tokens_are_found(build, chat_tokenizer, form, settings, expected):
    forms = {
        "messages": lambda q, a, b: {"messages": [user(q), *corrected(weight=0)]},
        "completion": lambda q, a, b: {"prompt": [user(q)], "completion": corrected(weight=0)},
    }
    for _, scored in decoded(build(rows(forms[form]), **settings), chat_tokenizer):
        assert scored.endswith(expected) if "loss_on" in settings else scored == expected


def test_other_weights_are_named_or_refused(build):
    def weighing(weight):
        return rows(lambda q, a, b: {"messages": [user(q) | {"weight": 0}, assistant(a) | {"weight": weight}]})

    said = build(weighing(0.5) + weighing(0) + weighing(None)).description
    assert "3 rows are read with a weight of 1 for a turn" in said
    assert "3 rows are dropped, as an answer has only turns of weight 0" in said
    with pytest.raises(ValueError, match=r"line 1: weight in a turn of messages must be 0 or 1, .*heavy"):
        build(weighing("heavy"))


def test_columns_with_values_that_are_not_read_are_named(build):
    extras = {"system": "Be brief.", "score": 0, "notes": None, "images": ["a.png"], "source": "Ann"}
    texts = rows(lambda q, a, b: {"prompt": q, "chosen": a, "rejected": b} | extras)
    assert build(texts, PreferencesConfig).description.endswith("; columns that are not read: system, score, images")
    assert build(texts, PreferencesConfig, chat_template="own").description.endswith("not read: score, images")
    wide = rows(lambda q, a, b: {"text": q} | {f"c{number}": 1 for number in range(99)})
    assert build(wide, tokenizer="bytes").description.endswith("c28, c29 and more")


def test_keys_that_the_template_does_not_read_are_named(build):
    options = {"chat_template_kwargs": {"greeting": "Hi", "enable_thinking": False}}
    lines = rows(
        lambda q, a, b: (
            {"messages": [user(q), assistant(a) | {"rating": 1, "mood": "glad", "tag": None, "loss_mask": [0]}]} | options
        )
    )
    said = build(lines, template="{{ messages[-1]['mood'] ~ ' has a rating' }}" + UNMARKED).description
    assert said.endswith("; keys that the chat template does not read: rating, loss_mask, enable_thinking")
