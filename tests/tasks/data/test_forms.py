"""Forms that TRL lacks give the tokens of those that it has. What is dropped is counted, and what is refused has a fix."""

import csv
import json
import sys

import pytest

from disttrain.tasks.data.base import CERTAIN, UNSCORED
from disttrain.tasks.data.preferences import AnswersConfig, PreferencesConfig
from tests.tasks.data.chats import UNMARKED, assistant, rows, save_tokenizer, sequences, user, write_lines

transformers = pytest.importorskip("transformers")

SYSTEM = {"role": "system", "content": "Be brief."}


def turns(q, a, b):
    return {"prompt": [user(q)], "completion": [assistant(a)]}


def with_system(q, a, b):
    return {"prompt": [SYSTEM, user(q)], "completion": [assistant(a)]}


def pair(q, a, b):
    return {"prompt": [user(q)], "chosen": [assistant(a)], "rejected": [assistant(b)]}


def implicit(q, a, b):
    return {"chosen": [user(q), assistant(a)], "rejected": [user(q), assistant(b)]}


def factorys_pair(q, a, b):
    answers = {"chosen": {"from": "gpt", "value": a}, "rejected": {"from": "gpt", "value": b}}
    return {"conversations": [{"from": "human", "value": q}]} | answers


def openais_pair(q, a, b):
    request = {"messages": [user(q)], "tools": [], "parallel_tool_calls": True}
    return {"input": request, "preferred_output": [assistant(a)], "non_preferred_output": [assistant(b)]}


SAME_ANSWERS = {
    "messages": (lambda q, a, b: {"messages": [user(q), assistant(a)]}, {}, turns),
    "bare turns": (lambda q, a, b: [user(q), assistant(a)], {}, turns),
    "passages in a list": (
        lambda q, a, b: {"QUESTION": q, "CONTEXTS": [b, "", a], "ANSWER": a},
        {"prompt": ["CONTEXTS", "QUESTION"], "answer": "ANSWER"},
        lambda q, a, b: {"prompt": f"{b}\n\n{a}\n\n{q}", "completion": a},
    ),
    "Alpaca": (lambda q, a, b: {"instruction": q, "input": "", "output": a, "text": "not this"}, {}, turns),
    "LLaMA-Factory's parts": (
        lambda q, a, b: {"messages": [user([{"type": "text", "value": q}]) | {"loss_weight": 0.0},
                                      assistant([{"type": "text", "value": a}]) | {"loss_weight": 1.0}]}, {}, turns,
    ),
    "several parts": (
        lambda q, a, b: {"messages": [user([q[:3], {"type": "input_text", "text": q[3:], "image_url": None}]),
                                      assistant({"type": "text", "content": a})]}, {}, turns,
    ),
    "parts as a completion": (
        lambda q, a, b: {"prompt": [user(q)], "completion": [{"type": "text", "text": a}]}, {}, turns,
    ),
    "Gemini": (
        lambda q, a, b: {"contents": [{"role": "user", "parts": [{"text": q}]}, {"role": "model", "parts": [{"text": a}]}],
                         "systemInstruction": {"role": "system", "parts": [{"text": "Be brief."}]}}, {}, with_system,
    ),
    "a content beside parts": (
        lambda q, a, b: {"messages": [user(q), assistant(a) | {"parts": [{"type": "step"}]}]}, {}, turns,
    ),
    "a single turn": (lambda q, a, b: {"prompt": user(q), "completion": assistant(a)}, {}, turns),
    "chosen of LLaMA-Factory": (factorys_pair, {"answer": "chosen"}, turns),
    "chosen of OpenAI": (openais_pair, {"answer": "chosen"}, turns),
    "preferred_output": (openais_pair, {"answer": "preferred_output"}, turns),
    "Alpaca with input": (
        lambda q, a, b: {"instruction": q, "input": b, "output": a}, {}, lambda q, a, b: turns(f"{q}\n\n{b}", a, b),
    ),
    "Alpaca with system": (lambda q, a, b: {"instruction": q, "output": a, "system": "Be brief."}, {}, with_system),
    "Alpaca with history": (
        lambda q, a, b: {"instruction": "No.", "output": a, "history": [[q, b]]}, {},
        lambda q, a, b: {"prompt": [user(q), assistant(b), user("No.")], "completion": [assistant(a)]},
    ),
    "Dolly": (
        lambda q, a, b: {"instruction": q, "context": b, "response": a, "category": "closed_qa", "text": "not this"}, {},
        lambda q, a, b: turns(f"{q}\n\n{b}", a, b),
    ),
    "Dolly without a context": (lambda q, a, b: {"instruction": q, "context": "", "response": a}, {}, turns),
    "a prompt in several columns": (
        lambda q, a, b: {"question": q, "hint": None, "Passage": b, "answer": a},
        {"prompt": ["passage", "hint", "question"], "answer": "answer", "chat_template": "own"},
        lambda q, a, b: turns(f"{b}\n\n{q}", a, b),
    ),
    "ShareGPT": (lambda q, a, b: {"conversations": [{"from": "human", "value": q}, {"from": "gpt", "value": a}]}, {}, turns),
    "capitals": (lambda q, a, b: {"Messages": [{"Role": "User", "Content": q}, {"ROLE": "ASSISTANT", "content": a}]}, {}, turns),
    "parts": (lambda q, a, b: {"messages": [user([{"type": "text", "text": q}]), assistant(a) | {"name": None}]}, {}, turns),
    "empty cells": (lambda q, a, b: {"prompt": None, "completion": None, "messages": [user(q), assistant(a)]}, {}, turns),
    "text after turns": (lambda q, a, b: {"prompt": [user(q)], "completion": a}, {}, turns),
    "texts": (lambda q, a, b: {"ask": q, "reply": a}, {"prompt": "ask", "answer": "reply", "chat_template": "own"}, turns),
    "chosen": (pair, {"answer": "chosen"}, turns),
    "chosen without prompt": (implicit, {"answer": "chosen"}, turns),
    "chosen with a copy of the prompt": (lambda q, a, b: {"prompt": q} | implicit(q, a, b), {"answer": "chosen"}, turns),
}  # fmt: skip


@pytest.mark.parametrize("case", SAME_ANSWERS)
def test_forms_of_the_same_answers_give_the_same_corpus(build, case):
    form, settings, usual = SAME_ANSWERS[case]
    assert build(rows(form), **settings).fingerprint == build(rows(usual)).fingerprint


@pytest.mark.parametrize(
    "form",
    [
        implicit,
        lambda q, a, b: {"prompt": q} | implicit(q, a, b),
        lambda q, a, b: {"prompt": [user(q)]} | implicit(q, a, b),
        lambda q, a, b: pair(q, a, b) | {"prompt": q},
        lambda q, a, b: {"prompt": [user(q)], "chosen": a, "rejected": b},
        factorys_pair,
        openais_pair,
        lambda q, a, b: factorys_pair(q, a, b) | {"prompt": None},
        lambda q, a, b: {"instruction": q, "input": "", "chosen": a, "rejected": b},
        lambda q, a, b: {"messages": [user(q), assistant(a)]} | implicit(q, a, b),
        lambda q, a, b: {"messages": [user(q), assistant(a)], "chosen_response": a, "rejected_response": b},
        lambda q, a, b: {f"{key}_messages": value for key, value in implicit(q, a, b).items()},
    ],
)
def test_forms_of_the_same_pairs_give_the_same_corpus(build, form):
    assert build(rows(form), PreferencesConfig).fingerprint == build(rows(pair), PreferencesConfig).fingerprint


def test_the_columns_of_pairs_can_be_named(build):
    lines = rows(lambda q, a, b: {"ask": [user(q)], "good": a, "poor": b})
    named = build(lines, PreferencesConfig, prompt="ask", chosen="good", rejected="poor")
    assert named.fingerprint == build(rows(pair), PreferencesConfig).fingerprint
    assert build(lines, PreferencesConfig, prompt="ask", chosen="poor", rejected="good").fingerprint != named.fingerprint
    with pytest.raises(ValueError, match=r"line 1 has no chosen: .* data.chosen and data.rejected name other columns"):
        build(lines, PreferencesConfig, prompt="ask")
    with pytest.raises(ValueError, match="must name three columns"):
        build(lines, PreferencesConfig, chosen="rejected")


@pytest.mark.parametrize(("config", "answers"), [(AnswersConfig, ["completion"]), (PreferencesConfig, ["chosen", "rejected"])])
def test_the_advice_of_a_refusal_keeps_all_columns_of_a_prompt(build, config, answers):
    lines = rows(lambda q, a, b: {"question": q, "context": "A quiz."} | dict(zip(answers, (a, b), strict=False)))
    del lines[0]["context"]
    with pytest.raises(ValueError, match=r"list them all: data\.prompt=\[question,context\]"):
        build(lines, config)
    joined = [line | {"prompt": line["question"] + "\n\nA quiz." * ("context" in line)} for line in lines]
    corpus = build(lines, config, prompt=["question", "context"])
    assert "not read" not in corpus.description
    assert build(lines, config, prompt=["context", "question"]).fingerprint != corpus.fingerprint
    with pytest.raises(ValueError, match=r"no row of .* has contxt: correct data\.prompt.*it has question, context"):
        build(lines, config, prompt=["question", "contxt"])
    assert corpus.fingerprint == build(joined, config).fingerprint


@pytest.mark.parametrize("prompt", [[], ["a", "A"], ["a", "completion"]])
def test_a_list_of_columns_that_makes_no_prompt_is_refused(prompt):
    with pytest.raises(ValueError, match="prompt must list one column or more, each once and none of an answer"):
        AnswersConfig(paths=["rows.jsonl"], prompt=prompt)


def test_a_broken_turn_in_the_first_bare_list_is_named(build):
    with pytest.raises(ValueError, match="line 1: messages must be a text, or turns such as"):
        build([[{"role": "user"}, assistant("Yes.")], [user("Well?"), assistant("No.")]])


def test_a_whole_text_is_never_called_an_answer(build):
    texts = [{"text": f"Job {number} is open.", "role": "engineer", "good": number > 0} for number in range(4)]
    said = build(texts, tokenizer="bytes", sequence_length=8, label="good").description
    assert "2 whole texts to train on, 1 to validate on; as bytes; the loss is on all tokens; " in said
    assert "3 texts are cut" in said
    assert "answer" not in said.replace(said.partition(":")[0], "")
    mixed = build([*texts, {"prompt": "a", "completion": "nine letters"}], tokenizer="bytes", sequence_length=8).description
    assert "examples to train on" in mixed
    assert "the loss is on the answers, and on all tokens of 4 whole texts; 4 texts are cut" in mixed
    assert "1 answer is cut" in mixed


def test_a_file_of_pairs_that_is_taken_for_conversations_names_the_cure(build):
    with pytest.raises(ValueError, match=r"3 rows are read without the pair of answers, which needs data\.name=preferences"):
        build(rows(factorys_pair))


def test_a_pair_in_alpacas_form_has_its_system_and_history(build):
    extras = {"system": "Be brief.", "history": [["Hi", "Yes?"]], "input": "Now."}
    lines = rows(lambda q, a, b: {"instruction": q, "chosen": f"Well, {a}", "rejected": f"Well, {b}"} | extras)
    before = [SYSTEM, user("Hi"), assistant("Yes?")]
    usual = rows(lambda q, a, b: pair(q, f"Well, {a}", f"Well, {b}") | {"prompt": [*before, user(f"{q}\n\nNow.")]})
    assert build(lines, PreferencesConfig).fingerprint == build(usual, PreferencesConfig).fingerprint


@pytest.mark.parametrize("form", [factorys_pair, openais_pair])
def test_a_table_holds_single_turns_and_requests_as_json(build, tmp_path, form):
    with (tmp_path / "rows.csv").open("w") as file:
        csv.writer(file).writerows([list(rows(form)[0]), *(map(json.dumps, row.values()) for row in rows(form))])
    expected = build(rows(pair), PreferencesConfig).fingerprint
    assert build(str(tmp_path / "rows.csv"), PreferencesConfig).fingerprint == expected


def test_the_run_says_that_it_found_the_prompts_inside_the_answers(build):
    misnamed = rows(lambda q, a, b: {"question": q, "chosen": f"Well, {a}", "rejected": f"Well, {b}"})
    assert "3 rows are without a prompt, which is taken to be what both" in build(misnamed, PreferencesConfig).description
    assert "without a prompt" not in build(misnamed, PreferencesConfig, prompt="question").description


def test_a_table_holds_turns_as_json_and_numbers_as_text(build, tmp_path):
    def as_table(write):
        with (tmp_path / "rows.csv").open("w") as file:
            lines = [[*map(write, row.values()), "0,8"] for row in rows(pair)]
            csv.writer(file, delimiter=";").writerows([["prompt", "chosen", "rejected", "preference"], *lines])
        return build(str(tmp_path / "rows.csv"), PreferencesConfig)

    expected = build([row | {"preference": 0.8} for row in rows(pair)], PreferencesConfig)
    assert as_table(json.dumps).fingerprint == expected.fingerprint
    with pytest.raises(ValueError, match="line 2: prompt must be JSON, with double quotes"):
        as_table(repr)


def test_preferences_and_sources_as_people_write_them(build):
    extras = [{"Preference": 0.2, "source": "Ann"}, {"preference": None, "source": "ann "}, {"preference": "0.5", "source": None}]
    lines = [{"prompt": "a", "chosen": number, "rejected": "no"} | extra for number, extra in enumerate(extras)]
    corpus = build(lines, PreferencesConfig, "bytes")
    assert [sample[0][0] for sample in sequences(corpus)] == [list(b"a%d\0" % number) for number in range(3)]
    sides = corpus.validation, corpus.train  # with one prompt, the first row is held out
    assert [float(each) / CERTAIN for side in sides for each in side.preference] == [0.2, 1, 0.5]
    assert [side.source_names[each].rpartition("/")[2] for side in sides for each in side.sources] == ["Ann", "Ann", "rows.jsonl"]


def test_rows_that_are_empty_or_too_long_are_dropped_and_counted(build):
    good = [{"prompt": f"{number}+1=", "completion": "so"} for number in range(3)]
    empty = [{"prompt": "a", "completion": " "}, {"prompt": None, "completion": "b"}, {"messages": [user("Anybody?")]}]
    long = [{"prompt": "nine letters", "completion": "b"}, {"prompt": "a", "completion": "nine letters"}]
    corpus = build(good + empty + long, tokenizer="bytes", sequence_length=8)
    assert len(sequences(corpus)) == 4
    said = corpus.description.replace(corpus.description.partition(":")[0], "F")
    assert said == (
        "F: 3 answers to train on, 1 to validate on; as bytes; the loss is on the answers only; "
        "3 rows are dropped for lack of a prompt or an answer (the first is F, line 4); "
        "1 row is dropped, as the prompt leaves no room in data.sequence_length=8 (F, line 7); "
        "1 answer is cut to fit into data.sequence_length=8 (F, line 8)"
    )
    dropped = build(good + long, tokenizer="bytes", sequence_length=8, too_long="drop")
    assert "1 row is dropped as too long for data.sequence_length=8" in dropped.description
    assert dropped.fingerprint == build(good, tokenizer="bytes", sequence_length=8).fingerprint
    with pytest.raises(ValueError, match=r"found 0; 3 rows are dropped for lack .* leaves no room in data.sequence_length=8"):
        build(empty + long[:1], tokenizer="bytes", sequence_length=8)


def test_the_run_says_which_template_and_which_loss(build, chat):
    assert (
        f"encoded by {chat} with its chat template; the loss is on the assistant's answers only" in build(rows(turns)).description
    )
    texts = rows(lambda q, a, b: {"prompt": q, "completion": a})
    assert "as plain text, without its chat template; the loss is on all tokens" in build(texts, loss_on="all").description


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ({"question": "a", "answer": "b"}, r"line 4 has no prompt: .* name other columns.* \(it has question, answer\)"),
        (openais_pair("a", "b", "c"), "line 4 has no prompt: .* data.name=preferences, or data.answer=preferred_output"),
        ({"messages": [user([{"type": "image_url", "value": "a.png"}]), assistant("b")]}, "line 4: a content .* images"),
        ({"prompt": "a", "response": "b", "text": "ab"}, "line 4 has no completion"),
        ({"messages": [user("a"), {"role": "asistant", "content": "b"}]}, 'line 4: a role in messages must be .*got "asistant"'),
        ({"messages": [user("a"), {"role": "assistant", "text": "b"}]}, "line 4: messages must be .* turns such as"),
        ({"messages": [user([{"type": "image"}]), assistant("b")]}, "line 4: a content in messages must be a text; images"),
        ({"messages": [user("\ud83d"), assistant("b")]}, "line 4: the text has half of a character"),
        ({"prompt": "\ud83d", "completion": "b"}, "line 4: the text has half of a character"),
        (turns("a", "b", "") | {"chat_template_kwargs": {"chat_template": ""}}, "line 4: .* set data.chat_template"),
    ],
)  # fmt: skip
def test_a_row_of_no_known_form_is_refused_by_its_line(build, line, message):
    with pytest.raises(ValueError, match=message):
        build([*rows(turns), line])


def test_a_conversation_that_the_template_refuses_is_named(build, tmp_path):
    (tmp_path / "strict.jinja").write_text("{{ raise_exception('No system') if messages[0].role == 'system' }}" + UNMARKED)
    with pytest.raises(ValueError, match="line 4: the chat template refuses this conversation: No system"):
        build(rows(turns) + rows(with_system), chat_template=str(tmp_path / "strict.jinja"))


@pytest.mark.parametrize("base", ["bytes", "folder", "file"])
def test_a_base_without_a_chat_template_is_refused_before_the_run_and_the_plain_one_cures_it(build, tmp_path, base):
    save_tokenizer(tmp_path / "folder", template=None, eos="<|endoftext|>")
    (tmp_path / "file").write_bytes((tmp_path / "folder" / "tokenizer.json").read_bytes())
    talk = [{"messages": [SYSTEM, user("Hi"), assistant("Yes?"), user(f"{number}"), assistant("Good.")]} for number in range(2)]
    settings = {
        "paths": [write_lines(tmp_path / "talk.jsonl", talk)],
        "tokenizer": base if base == "bytes" else str(tmp_path / base),
    }
    with pytest.raises(
        ValueError, match=r"line 1 is a conversation, and the tokenizer .* has no chat template: .*template=plain"
    ):
        AnswersConfig(**settings).check()
    config = AnswersConfig(**settings, chat_template="plain")
    ((tokens, targets),) = sequences(config.build(seed=0))[0]
    (tmp_path / "out").mkdir()
    assert config.export_tokenizer(tmp_path / "out") == [0]
    exported = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    end = "<|endoftext|>"
    assert exported.decode(tokens) == f"System: Be brief.\n\nUser: Hi\n\nAssistant: Yes?{end}\n\nUser: 0\n\nAssistant: Good.{end}"
    assert exported.decode([target for target in targets if target != UNSCORED]) == f" Yes?{end} Good.{end}"
    assert exported.apply_chat_template(talk[0]["messages"], return_dict=True)["input_ids"] == tokens


def scored_text(corpus, folder):
    decode = transformers.AutoTokenizer.from_pretrained(folder).decode
    return {decode([target for target in targets if target != UNSCORED]) for ((_, targets),) in sequences(corpus)}


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (  # only the last turn keeps its reasoning
            "{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content if loop.last else m.content.split('|')[-1] }}"
            "<|im_end|>{% endfor %}{{ '<|im_start|>assistant:' if add_generation_prompt }}",
            "one<|im_end|>hm|two<|im_end|>",
        ),
        (  # the system's turn moves to the last question
            "{% for m in messages[1:] %}{% if m.role == 'user' %}<s>{{ messages[0].content if loop.revindex <= 2 }}"
            "{{ m.content }}<|im_start|>{% else %}{{ m.content }}<|im_end|>{% endif %}{% endfor %}",
            "well|one<|im_end|>hm|two<|im_end|>",
        ),
    ],
)  # fmt: skip
def test_answers_are_found_where_a_template_treats_the_last_turn_specially(build, chat, tmp_path, template, expected):
    (tmp_path / "odd.jinja").write_text(template)
    talk = rows(lambda q, a, b: {"messages": [SYSTEM, user(q), assistant("well|one"), user(b), assistant("hm|two")]})
    assert scored_text(build(talk, chat_template=str(tmp_path / "odd.jinja")), chat) == {expected}


FORGETFUL = (
    "{% for m in messages if m.role != 'system' %}{% if m.role == 'user' %}<s>"
    "{{ messages[0].content if loop.last and messages[0].role == 'system' }}{{ m.content }}<|im_start|>"
    "{% else %}{{ m.content.split('</think>')[-1] }}<|im_end|>{% endif %}{% endfor %}"
)
"""It writes the system's turn only into a question that comes last, as Mistral 7B v0.3 does, and no reasoning, as DeepSeek-R1."""


@pytest.mark.parametrize(
    ("config", "form", "expected"),
    [
        (AnswersConfig, lambda q, a, b: {"messages": [SYSTEM, user(q), assistant("one"), user(b), assistant("two")]},
         {"one<|im_end|>two<|im_end|>"}),
        (AnswersConfig, lambda q, a, b: {"prompt": [SYSTEM, user(q)], "completion": [assistant("one")]}, {"one<|im_end|>"}),
        (PreferencesConfig, lambda q, a, b: {"prompt": [SYSTEM, user(q)], "chosen": "one", "rejected": "two"},
         {"one<|im_end|>", "two<|im_end|>"}),
    ],
)  # fmt: skip
def test_a_question_is_not_scored_where_the_template_writes_it_otherwise_alone(build, chat, tmp_path, config, form, expected):
    (tmp_path / "odd.jinja").write_text(FORGETFUL)
    corpus = build(rows(form), config, chat_template=str(tmp_path / "odd.jinja"))
    decode = transformers.AutoTokenizer.from_pretrained(chat).decode
    scored = [[target for target in targets if target != UNSCORED] for sample in sequences(corpus) for _, targets in sample]
    assert set(map(decode, scored)) == expected
    assert "3 rows are stripped of the system's turn by the chat template" in corpus.description


def test_the_run_says_if_the_template_leaves_out_the_reasoning(build, tmp_path):
    (tmp_path / "odd.jinja").write_text(FORGETFUL)
    lines = [*rows(turns), {"messages": [user("Why?"), assistant("<think>Hm.</think>So.")]}]
    said = build(lines, chat_template=str(tmp_path / "odd.jinja")).description
    assert "1 row is stripped of the reasoning before </think> by the chat template" in said
    assert "system's turn" not in said
    assert "stripped" not in build(lines + rows(with_system)).description


def test_a_template_that_prints_the_date_gives_the_same_tokens_on_every_day(build, chat, tmp_path):
    (tmp_path / "dated.jinja").write_text("{{ strftime_now('%d %b %Y') }}" + UNMARKED)
    corpus = build(rows(turns), chat_template=str(tmp_path / "dated.jinja"), loss_on="all")
    assert all(text.startswith("6 Jul 2024") for text in scored_text(corpus, chat))


def test_without_transformers_texts_are_encoded_and_conversations_name_the_extra(build, monkeypatch):
    texts = rows(lambda q, a, b: {"prompt": f"{q} ", "completion": a})
    expected = build(texts).fingerprint
    monkeypatch.setitem(sys.modules, "transformers", None)
    monkeypatch.setattr("disttrain.tasks.data.example_tokens._version", lambda package: None)
    assert build(texts).fingerprint == expected
    with pytest.raises(ValueError, match=r"^a chat template.* needs the packages of the extra `hf`"):
        build(rows(turns))


def test_a_row_past_the_limit_does_not_set_the_length_of_bytes(build, monkeypatch):
    monkeypatch.setattr("disttrain.tasks.data.answers.LONGEST_EXAMPLE", 500)
    good = [{"prompt": f"{number}+1=", "completion": "so"} for number in range(9)]
    corpus = build([*good, {"prompt": "a", "completion": "b" * 1000}], tokenizer="bytes", sequence_length=None)
    assert "1 row is dropped for having more than 500 characters" in corpus.description
    assert corpus.task.sequence_length == 128


def test_conversations_are_not_counted_as_answers(build):
    talks = [{"messages": [user(f"{number}?"), assistant("a"), user("And?"), assistant("b")]} for number in range(9)]
    assert " examples to train on" in build(talks).description
