"""A prompt has the tokens that it has at inference, and only its answer is scored."""

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

from disttrain.tasks.data.example_tokens import ExampleEncoder
from disttrain.tasks.data.examples import Example
from tests.tasks.data.chats import FACTS, MARKED, UNMARKED, assistant, save_tokenizer, user

pytest.importorskip("transformers")

ENDINGS = [("a ripe le", "mon"), ("a ripe ", "lemon"), ("a ripe", " lemon"), ("a ripe\n", "\nlemon"), ("tr", "ès")]


def parts(sequence):
    return sequence.tokens[~sequence.scored].tolist(), sequence.tokens[sequence.scored].tolist()


@pytest.mark.parametrize(("prompt", "answer"), ENDINGS)
def test_a_plain_prompt_keeps_its_tokens_with_both_answers(chat, chat_tokenizer, prompt, answer):
    answers = (answer, " fish")
    (sequences,) = ExampleEncoder(chat).encode([Example("", "", prompt.encode(), tuple(map(str.encode, answers)), "")])
    for (asked, said), text in zip(map(parts, sequences), answers, strict=True):
        assert asked == chat_tokenizer(prompt).input_ids
        assert chat_tokenizer.decode(said) == f"{text}<|im_end|>"


@pytest.mark.parametrize("template", ["<s> $A", "<s> $A </s>"])
def test_an_answer_gets_neither_the_blank_nor_the_tokens_that_begin_a_text(tmp_path, template):
    raw = Tokenizer(models.BPE())
    raw.pre_tokenizer, raw.decoder = pre_tokenizers.Metaspace(prepend_scheme="first"), decoders.Metaspace()
    trainer = trainers.BpeTrainer(show_progress=False, special_tokens=["<s>", "</s>"], initial_alphabet=["\n"])
    raw.train_from_iterator([" ".join(fact) for fact in FACTS], trainer)
    raw.post_processor = processors.TemplateProcessing(single=template, special_tokens=[("<s>", 0), ("</s>", 1)])
    raw.save(str(tmp_path / "tokenizer.json"))
    ((found,),) = ExampleEncoder(str(tmp_path / "tokenizer.json")).encode([Example("", "", b"a ripe le", (b"gs",), "")])
    asked, said = parts(found)
    assert asked == [0, *raw.encode("a ripe le", add_special_tokens=False).ids]
    assert "".join(map(raw.id_to_token, said)) == "gs" + "</s>" * (1 + template.endswith("</s>"))


@pytest.mark.parametrize("template", [UNMARKED, MARKED], ids=["unmarked", "marked"])
def test_a_generation_prompt_keeps_its_tokens(tmp_path, template):
    """This template ends its prompt in a blank, which the tokenizer would join with the answer's first word."""
    tokenizer = save_tokenizer(
        tmp_path, template=template.replace("+ '\\n' }}", "+ ' ' }}").replace("assistant\\n", "assistant ")
    )
    encoder, question = ExampleEncoder(str(tmp_path)), [user("Which?")]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_dict=True)["input_ids"]
    assert tokenizer.decode(prompt).endswith("assistant ")
    (pair,) = encoder.encode([Example("", "", question, ([assistant("lemon")], [assistant("~")]), "")])
    assert [(asked, tokenizer.decode(said)) for asked, said in map(parts, pair)] == [
        (prompt, "lemon<|im_end|>\n"),
        (prompt, "~<|im_end|>\n"),
    ]
    turns = [*question, assistant("lemon"), user("And?"), assistant("spider")]
    ((whole,),) = encoder.encode([Example("", "", [], (turns,), "")])
    assert whole.tokens[: len(prompt)].tolist() == prompt
    assert tokenizer.decode(whole.tokens.tolist()) == tokenizer.apply_chat_template(turns, tokenize=False)
    assert tokenizer.decode(parts(whole)[1]) == "lemon<|im_end|>\nspider<|im_end|>\n"
