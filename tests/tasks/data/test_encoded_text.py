"""Each sequence knows where it comes from: the document in which its first input token stands."""

import numpy as np
import pytest
from hypothesis import given, strategies as st

from disttrain.tasks.data import text
from disttrain.tasks.data.documents import EncodedText, corpus_of
from disttrain.tasks.data.encoders import ByteEncoder
from disttrain.tasks.data.finding import Document
from disttrain.tasks.data.text import PythonSourceConfig, TextConfig


def encoded(lengths, sources):
    return EncodedText(np.zeros(sum(lengths), np.uint8), np.cumsum(lengths), tuple(sources))


def named_sources(dataset):
    return [dataset.source_names[number] for number in dataset.sources.tolist()]


@given(st.lists(st.tuples(st.integers(1, 20), st.sampled_from("abc")), min_size=2, max_size=12), st.integers(1, 7))
def test_a_sequence_belongs_where_its_first_token_stands(documents, length):
    lengths, sources = zip((10, "a"), *documents, strict=True)
    dataset = encoded(lengths, sources).sequences(length, "the test")
    source_of_token = [source for size, source in zip(lengths, sources, strict=True) for _ in range(size)]
    assert named_sources(dataset) == [source_of_token[i * length] for i in range(len(dataset))]


def test_sources_are_numbered_as_they_appear():
    dataset = encoded([4, 4, 5], ["z", "a", "z"]).sequences(4, "the test")
    assert dataset.source_names == ("z", "a")
    assert dataset.sources.tolist() == [0, 1, 0]


def test_the_fingerprint_tells_sources_apart(tmp_path):
    (tmp_path / "text").write_text("text")

    def of(sources):
        documents = [Document(str(number), tmp_path / "text", source) for number, source in enumerate(sources)]
        return corpus_of(documents, ByteEncoder(), 1, 1e-9, "").fingerprint

    assert of("aabb") == of("ccdd") != of("aaaa")


def write(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


@pytest.mark.parametrize(
    ("paths", "sources"),
    [
        (["x"], {"deep", "top.txt"}),
        (["x", "y"], {"x/deep", "x/top.txt", "y/deep", "y/other"}),
        (["x/top.txt", "y"], {"x/top.txt", "y/deep", "y/other"}),
    ],
)
def test_texts_sources_lie_directly_below_each_path(tmp_path, monkeypatch, paths, sources):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, "x/top.txt", "x/deep/1.txt", "x/deep/er/2.txt", "y/deep/1.txt", "y/other/1.txt")
    corpus = TextConfig(sequence_length=1, paths=paths).build(seed=0)
    assert {*named_sources(corpus.train), *named_sources(corpus.validation)} == sources


def test_python_sources_are_what_one_imports(tmp_path, monkeypatch):
    monkeypatch.setattr(text.sysconfig, "get_path", lambda name: str(tmp_path))
    write(tmp_path, "email/a.py", "email/mime/b.py", "http/c.py", "ast.py", *(f"filler{i}.py" for i in range(8)))
    corpus = PythonSourceConfig(sequence_length=1, validation_ratio=1e-9).build(seed=0)
    both = set(corpus.train.source_names) | set(corpus.validation.source_names)
    assert both == {"email", "http", "ast.py", *(f"filler{i}.py" for i in range(8))}
