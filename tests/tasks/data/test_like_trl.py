"""Tokens and targets are those in the batches of TRL's own trainers, unless a token spans prompt and answer there."""

import json
import re
from pathlib import Path

import pytest

from disttrain.tasks.data.base import UNSCORED
from disttrain.tasks.data.chat import with_fixed_date
from disttrain.tasks.data.example_tokens import ExampleEncoder
from disttrain.tasks.data.examples import Example
from disttrain.tasks.data.preferences import AnswersConfig, PreferencesConfig
from tests.tasks.data.chats import MARKED, assistant, rows, save_tokenizer, sequences, user, write_lines

trl = pytest.importorskip("trl")
datasets = pytest.importorskip("datasets")
transformers = pytest.importorskip("transformers")

SYSTEM = {"role": "system", "content": "Be brief."}
TOOLS = json.dumps([{"type": "function", "function": {"name": "look_up", "parameters": {}}}])
CALL = {"role": "assistant", "tool_calls": [{"type": "function", "function": {"name": "look_up", "arguments": {"in": "atlas"}}}]}
RESULT = {"role": "tool", "content": "It is on page 3."}

# Forms that TRL takes in one data set are listed together, because a trainer takes a while to build.
SINGLE = {
    "text": [
        lambda q, a, b: {"prompt": q, "completion": f" {a}"},
        lambda q, a, b: {"prompt": f"{q}\n", "completion": a},
        lambda q, a, b: {"prompt": q, "completion": f" {a}<|im_end|>"},
    ],
    "whole text": [lambda q, a, b: {"text": f"{q} {a}"}, lambda q, a, b: {"text": f"{b}<|im_end|>"}],
    "turns": [
        lambda q, a, b: {"prompt": [user(q)], "completion": [assistant(a)], "tools": None},
        lambda q, a, b: {"prompt": [SYSTEM, user(q), assistant(b), user("No.")], "completion": [assistant(a)], "tools": TOOLS},
    ],
    "arguments": [lambda q, a, b: {"prompt": [user(q)], "completion": [assistant(a)], "chat_template_kwargs": {"greeting": b}}],
    "messages": [
        lambda q, a, b: {"messages": [user(q), assistant(a)], "tools": None},
        lambda q, a, b: {"messages": [SYSTEM, user(q), assistant(b), user("No."), assistant(a), user("Thanks.")], "tools": None},
        lambda q, a, b: {"messages": [user(q), CALL, RESULT, assistant(a)], "tools": TOOLS},
    ],
}
PAIRS = {
    "text": [
        lambda q, a, b: {"prompt": q, "chosen": f" {a}", "rejected": f" {b}<|im_end|>"},
        lambda q, a, b: {"prompt": q, "chosen": f" {a}", "rejected": f"\n{b}"},
    ],
    "turns": [
        lambda q, a, b: {"prompt": [user(q)], "chosen": [assistant(a)], "rejected": [assistant(b)], "tools": None},
        lambda q, a, b: {"prompt": [SYSTEM, user(q)], "chosen": [assistant(a)], "rejected": [assistant(b)], "tools": TOOLS},
    ],
    "implicit text": [
        lambda q, a, b: {"chosen": f"\n\nHuman: {q}\n\nAssistant: {a}", "rejected": f"\n\nHuman: {q}\n\nAssistant: {b}"},
        lambda q, a, b: {"chosen": f"{q} {a}", "rejected": f"{q} {a} {b}"},
    ],
    "implicit turns": [lambda q, a, b: {"chosen": [user(q), assistant(a)], "rejected": [user(q), assistant(b)]}],
}


def lines_of(forms):
    return [row for form in forms for row in rows(form)]


@pytest.fixture(scope="module", params=[pytest.param(False, marks=pytest.mark.slow), True], ids=["without BOS", "with BOS"])
def folder(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tokenizer")
    assert (save_tokenizer(folder, bos=request.param)("a").input_ids[0] == 1) == request.param
    return folder


def trls(trainer, lines, tokenizer, output, length, template=None, **settings):
    """The sequences in the batches of a trainer, in the form of :func:`sequences`."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(tokenizer)
    tokenizer.chat_template = template or tokenizer.chat_template
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tokenizer), **sizes))
    settings |= {"max_length": length + 1, "use_cpu": True, "bf16": False, "report_to": []}
    given = {"train_dataset": datasets.Dataset.from_list(lines, on_mixed_types="use_json"), "processing_class": tokenizer}
    if trainer == "dpo":
        made = trl.DPOTrainer(model, transformers.LlamaForCausalLM(model.config), trl.DPOConfig(output, **settings), **given)
    else:
        made = trl.SFTTrainer(model, trl.SFTConfig(output, **settings), **given)
    found = []
    for row in made.train_dataset:
        batch = made.data_collator([row])
        ids = batch["input_ids"]
        labels = ids.where(batch["completion_mask"].bool(), UNSCORED) if trainer == "dpo" else batch["labels"]
        parts = zip(ids.tolist(), labels.tolist(), batch["attention_mask"].sum(-1).tolist(), strict=True)
        found.append([(tokens[:size], targets[1:size]) for tokens, targets, size in parts])
    assert found
    return sorted(found)


def ours(config, lines, tokenizer, output, length, **settings):
    path = write_lines(output / "rows.jsonl", lines)
    return sequences(config(paths=[path], sequence_length=length, tokenizer=str(tokenizer), **settings).build(seed=0))


@pytest.mark.parametrize("form", SINGLE)
def test_answers_are_those_of_the_sft_trainer(folder, tmp_path, form):
    given = lines_of(SINGLE[form]), folder, tmp_path, 400
    assistant_only = {"assistant_only_loss": True, "template": MARKED} if form == "messages" else {}
    assert ours(AnswersConfig, *given) == trls("sft", *given, **assistant_only)


@pytest.mark.parametrize("form", PAIRS)
def test_pairs_are_those_of_the_dpo_trainer(folder, tmp_path, form):
    given = lines_of(PAIRS[form]), folder, tmp_path, 400
    assert ours(PreferencesConfig, *given) == trls("dpo", *given)


@pytest.mark.parametrize(("form", "settings"), [("messages", {}), ("text", {"completion_only_loss": False})])
def test_the_loss_on_all_tokens_is_trls(folder, tmp_path, form, settings):
    given = lines_of(SINGLE[form]), folder, tmp_path, 400
    assert ours(AnswersConfig, *given, loss_on="all") == trls("sft", *given, **settings)


@pytest.mark.parametrize(("trainer", "config", "forms"), [("sft", AnswersConfig, SINGLE), ("dpo", PreferencesConfig, PAIRS)])
def test_long_rows_are_cut_and_dropped_as_by_trl(folder, tmp_path, trainer, config, forms):
    lines = lines_of(forms["text"])
    lines[0]["prompt"] *= 3
    found = ours(config, lines, folder, tmp_path, 9)
    assert found == trls(trainer, lines, folder, tmp_path, 9)
    assert len(found) == len(lines) - 1
    assert any(len(tokens) == 10 and tokens[-1] != 3 for sample in found for tokens, _ in sample), "one lost its end token"


def test_a_templates_own_marks_decide(tmp_path):
    template = MARKED.replace("{%- generation %}{{- said }}", "{{- said[:2] }}{%- generation %}{{- said[2:] }}")
    save_tokenizer(tmp_path / "marked", template=template)
    given = lines_of(SINGLE["messages"]), tmp_path / "marked", tmp_path, 400
    assert ours(AnswersConfig, *given) == trls("sft", *given, assistant_only_loss=True)


@pytest.mark.slow
def test_a_published_tokenizer_gives_trls_tokens(tmp_path):
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    for form in ("text", "turns", "whole text"):
        given = lines_of(SINGLE[form]), name, tmp_path, 400
        assert ours(AnswersConfig, *given) == trls("sft", *given)
    given = lines_of(SINGLE["messages"][:2]), name, tmp_path, 400
    assert ours(AnswersConfig, *given, loss_on="all") == trls("sft", *given)
    for forms in PAIRS.values():
        given = lines_of(forms), name, tmp_path, 400
        assert ours(PreferencesConfig, *given) == trls("dpo", *given)


TEMPLATES = Path(trl.__file__).parent / "chat_templates"


@pytest.mark.parametrize("family", ["llama3", "qwen2_5", "gemma", "phi3", "gptoss"])
def test_the_assistants_turns_in_published_templates_are_those_that_trl_marks(tmp_path, family):
    """TRL keeps a copy of each with marks. Ours are found without them."""
    own, marked = ((TEMPLATES / f"{family}{ending}.jinja").read_text() for ending in ("", "_training"))
    tokenizer = save_tokenizer(tmp_path, bos=True, template=own, more_special=sorted({*re.findall(r"<\|\w+\|>", own)}))
    turns = [user("One?"), assistant("Yellow."), user("Two?"), assistant("Eight.")]
    ((found,),) = ExampleEncoder(str(tmp_path)).encode([Example("", "", [], (turns,), "")])
    options = {"chat_template": with_fixed_date(marked), "return_assistant_tokens_mask": True, "return_dict": True}
    expected = tokenizer.apply_chat_template(turns, **options)
    for asked in (turns[:1], turns[:3]):  # before 1.20, TRL marks a part of the generation prompt, which a model never writes
        start, end = (len(tokenizer.apply_chat_template(asked, add_generation_prompt=adds, **options)["input_ids"])
                      for adds in (False, True))  # fmt: skip
        expected["assistant_masks"][start:end] = [0] * (end - start)
    assert found.tokens.tolist() == expected["input_ids"]
    assert found.scored.tolist() == list(map(bool, expected["assistant_masks"]))
