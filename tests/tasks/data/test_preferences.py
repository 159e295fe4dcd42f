"""Prompts and answers: only answers are scored, every line of a file is checked, and pairs share their prompt."""

import hashlib
import json

import pytest
import torch

from disttrain.tasks.data.base import CERTAIN, UNSCORED, PairTask, TokenTask
from disttrain.tasks.data.preferences import AnswersConfig, NextLineConfig, PreferencesConfig
from tests.tasks.data.bpe import save_bpe

LINES = [{"prompt": f"{number} + 1 = ", "chosen": f"{number + 1}", "rejected": f"{number + 2}!"} for number in range(40)]


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "pairs.jsonl"
    path.write_text("\n".join(map(json.dumps, LINES)) + "\n\n")
    return path


def build(path, **settings):
    return PreferencesConfig(paths=[str(path)], sequence_length=16, **settings).build(seed=0)


def everything(dataset):
    return dataset.batch(torch.arange(len(dataset)))


def texts(dataset):
    """Each pair's sequences as they were before padding, and the parts that are scored."""
    inputs, targets = everything(dataset)
    for tokens, wanted in zip(inputs.tolist(), targets[..., :-1].tolist(), strict=True):
        yield [(bytes(x).rstrip(b"\0"), bytes(y for y in ys if y != UNSCORED)) for x, ys in zip(tokens, wanted, strict=True)]


def test_both_sides_together_are_the_files_pairs_and_only_answers_are_scored(file):
    corpus = build(file, validation_ratio=0.2)
    pairs = sorted([*texts(corpus.train), *texts(corpus.validation)])
    expected = [
        [((line["prompt"] + line[key]).encode(), f"{line[key]}\0".encode()) for key in ("chosen", "rejected")] for line in LINES
    ]
    assert pairs == sorted(expected)
    inputs, targets = everything(corpus.train)
    assert (inputs.dtype, inputs.shape[1:], targets.dtype, targets.shape[1:]) == (torch.int64, (2, 16), torch.int64, (2, 17))
    assert (targets[..., -1] == CERTAIN).all()


def test_bytes_give_the_batches_that_they_gave_in_earlier_releases(tmp_path):
    """Stopped runs go on with them. The digests are those of release 0.1."""
    path = tmp_path / "pairs.jsonl"
    lines = [line | {"chosen": "é" * (n % 9 + 1), "preference": n / 40, "source": n % 3} for n, line in enumerate(LINES)]
    path.write_text("\n".join(map(json.dumps, lines)))
    settings = {"paths": [str(path)], "sequence_length": 16, "validation_ratio": 0.2}
    digests = []
    for config in PreferencesConfig(**settings), AnswersConfig(**settings, answer="chosen", label="as_kto"):
        corpus = config.build(seed=0)
        samples = [each.tolist() for side in (corpus.train, corpus.validation) for each in (*everything(side), side.sources)]
        digests.append(hashlib.sha256(json.dumps(samples).encode()).hexdigest()[:16])
    assert digests == ["a4c161c86fb4225f", "c627d70e48929e11"]


def test_a_step_counts_the_tokens_of_both_answers(file):
    assert build(file).task == PairTask(256, 16)
    assert build(file).task.units_per_sample == 32


def test_a_preference_between_the_answers_reaches_the_targets(tmp_path):
    path = tmp_path / "uncertain.jsonl"
    path.write_text("\n".join(json.dumps(line | {"preference": 0.75}) for line in LINES))
    assert (everything(build(path).train)[1][..., -1] == 0.75 * CERTAIN).all()


def test_a_pair_knows_whose_preference_it_is(tmp_path):
    """A line names its source, or else it is the file."""
    for name, lines in {"ann.jsonl": LINES[:20], "others.jsonl": [line | {"source": "Bo"} for line in LINES[20:]]}.items():
        (tmp_path / name).write_text("\n".join(map(json.dumps, lines)))
    for side in (corpus := build(tmp_path, validation_ratio=0.3)).train, corpus.validation:
        sources = [side.source_names[source] for source in side.sources]
        assert sources == ["ann.jsonl" if int(chosen[0].split()[0]) < 20 else "Bo" for chosen, _ in texts(side)]


def test_pairs_with_the_same_prompt_are_on_the_same_side(tmp_path):
    path = tmp_path / "often.jsonl"
    path.write_text("\n".join(json.dumps(line | {"rejected": f"no {number}"}) for line in LINES for number in range(3)))
    corpus = build(path, validation_ratio=0.3)
    prompts = [{sequences[0][0] for sequences in texts(side)} for side in (corpus.train, corpus.validation)]
    assert prompts[1]
    assert not prompts[0] & prompts[1]


def test_a_long_answer_is_cut_at_the_end_and_the_run_says_so(tmp_path, file):
    path = tmp_path / "long.jsonl"
    path.write_text("\n".join(json.dumps(line | {"chosen": "x" * 50}) for line in LINES))
    corpus = build(path)
    assert "; 40 answers are cut to fit into data.sequence_length=16" in corpus.description
    assert "are cut" not in build(file).description
    inputs, targets = everything(corpus.train)
    assert (inputs[:, 0, -1] == ord("x")).all()
    assert (targets[:, 0, -2] == ord("x")).all()


def test_with_a_tokenizer_the_answers_tokens_are_those_of_the_answer_alone(file, tmp_path):
    tokenizer = save_bpe(tmp_path / "tokenizer.json")
    corpus = build(file, tokenizer=str(tmp_path / "tokenizer.json"))
    assert corpus.unit == "token"
    scored = [[token for token in row if token != UNSCORED] for row in everything(corpus.train)[1][:, 1, :-1].tolist()]
    answers = [tokenizer.encode(line["rejected"] + "<|endoftext|>").ids for line in LINES]
    assert all(tokens in answers for tokens in scored)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('{"prompt": "a", "chosen": "b"', "line 41 is not JSON: Expecting ',' delimiter"),
        ('{"prompt": "a", "chosen": "b"}', "line 41 has no rejected: each line needs prompt, chosen, rejected"),
        ('{"prompt": "a', "line 41 is not JSON: Unterminated string starting at: column 12"),
        ("[1, 2]", "line 41 is an array"),
        ('{"prompt": "a", "chosen": 1.50, "rejected": "c"}', "chosen must be a text or a list of turns: put it in quotes"),
        ('{"question": "a", "chosen": "b", "rejected": "c"}', "data.prompt=[question,context] (it has question, chosen"),
        ('{"prompt": [{"role": "user"}], "chosen": "b", "rejected": "c"}', "line 41: prompt must be a text"),
        ('{"prompt": "a", "chosen": "b", "rejected": "c", "preference": 1.5}', "must be a number from 0 to 1 (got 1.5)"),
    ],
)  # fmt: skip
def test_a_line_that_is_no_pair_is_refused_by_its_number(file, line, words):
    file.write_text(file.read_text().rstrip("\n") + f"\n{line}\n")
    with pytest.raises(ValueError, match=r"pairs\.jsonl") as refused:
        build(file)
    assert words in str(refused.value)


def test_answers_to_imitate_are_sequences_of_which_only_the_answer_is_scored(file, tmp_path):
    (tmp_path / "answers.jsonl").write_text("\n".join(json.dumps({"prompt": "six ", "completion": "x" * n}) for n in (2, 3)))
    corpus = AnswersConfig(paths=[str(tmp_path / "answers.jsonl")], sequence_length=8).build(seed=0)
    assert corpus.task == TokenTask(256, 8)
    inputs, targets = (torch.cat(sides) for sides in zip(everything(corpus.train), everything(corpus.validation), strict=True))
    assert sorted(bytes(row).rstrip(b"\0") for row in inputs.tolist()) == [b"six xx", b"six xxx"]
    scored = [bytes(token for token in row if token != UNSCORED) for row in targets.tolist()]
    assert sorted(scored) == [b"xx\0", b"xxx\0"]
    assert (targets[:, :3] == UNSCORED).all()
    chosen = AnswersConfig(paths=[str(file)], answer="chosen", sequence_length=16).build(seed=0)
    assert len(chosen.train) + len(chosen.validation) == len(LINES)


def test_pairs_that_differ_only_in_what_is_cut_off_are_refused(file):
    file.write_text("\n".join(json.dumps(line | {"chosen": "the answer is 1", "rejected": "the answer is 2"}) for line in LINES))
    with pytest.raises(ValueError, match="no pair's two answers differ"):
        build(file)


def test_a_file_with_less_than_two_pairs_is_refused(tmp_path):
    (tmp_path / "one.jsonl").write_text(json.dumps(LINES[0]))
    with pytest.raises(ValueError, match=r"need 2 examples, .* found 1"):
        build(tmp_path / "one.jsonl")


def test_next_lines_differ_in_the_order_of_their_words_alone():
    corpus = NextLineConfig(pairs=300).build(seed=0)
    assert len(corpus.train) + len(corpus.validation) == 300
    for (one, chosen), (other, rejected) in texts(corpus.train):
        assert chosen != rejected
        assert sorted(chosen.split()) == sorted(rejected.split())
        assert one[: len(one) - len(chosen) + 1] == other[: len(one) - len(chosen) + 1]
    assert corpus.fingerprint == NextLineConfig(pairs=300).build(seed=1).fingerprint


def test_more_next_lines_than_there_are_are_refused():
    with pytest.raises(ValueError, match=r"data\.pairs=8000: only \d+ lines fit into data\.sequence_length=32"):
        NextLineConfig(sequence_length=32).build(seed=0)
