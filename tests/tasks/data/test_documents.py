"""Documents are found in one order on every machine, and split whole, by their names."""

from itertools import compress

import pytest
from hypothesis import given, strategies as st

from disttrain.tasks.data.documents import held_out
from disttrain.tasks.data.finding import find_documents

names = st.lists(st.text("abc/é.", min_size=1, max_size=5), min_size=2, max_size=20, unique=True)
ratios = st.floats(0.01, 0.99)


def split(names, ratio):
    out = set(compress(names, held_out(names, ratio)))
    return set(names) - out, out


@given(names, ratios)
def test_a_name_that_comes_twice_is_on_one_side(names, ratio):
    assert held_out(2 * names, ratio) == 2 * held_out(names, ratio)
    assert held_out(2 * names[:1], ratio) == [True, False], "unless it is the only one"


@given(names, ratios)
def test_a_split_has_two_sides(names, ratio):
    assert all(split(names, ratio))


@given(names, ratios, st.randoms())
def test_a_split_does_not_depend_on_the_order(names, ratio, random):
    assert split(names, ratio) == split(random.sample(names, len(names)), ratio)


def test_more_documents_move_none_to_the_other_side():
    names = [f"file {i}" for i in range(400)]
    (train, validation), (larger_train, larger_validation) = split(names[:200], 0.2), split(names, 0.2)
    assert train <= larger_train
    assert validation <= larger_validation


def test_the_share_is_about_the_ratio():
    _, validation = split([str(i) for i in range(10_000)], 0.05)
    assert 370 < len(validation) < 630  # six standard deviations


def test_files_are_found_recursively_by_suffix_and_sorted_by_name(tmp_path):
    for name in ("b/z.txt", "a.TXT", "b.txt", "b/a.txt", "c.py", ".git/d.txt", "b/.e.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    found = find_documents(tmp_path, [".txt"], skip=lambda name: name.startswith("."))
    assert [document.name for document in found] == ["a.TXT", "b.txt", "b/a.txt", "b/z.txt"]
    assert all(document.path == tmp_path / document.name for document in found)


def test_an_unreadable_folder_is_named(tmp_path):
    with pytest.raises(ValueError, match=r"cannot list .*absent: No such file"):
        find_documents(tmp_path / "absent", [".txt"], skip=lambda name: False)
