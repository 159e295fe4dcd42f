from types import SimpleNamespace

import pytest

from tests import durations
from tests.durations import STORED, exists, file_of, longest_first


def test_the_longest_file_of_the_chosen_suite_comes_first_and_keeps_its_order():
    names = ["a.py::one", "b.py::two", "b.py::one", "new.py::one"]
    stored = {"tests": {"a.py::one": 5, "b.py::one": 4, "b.py::two": 4}, "slow files": {"a.py": 100, "b.py": 3}}
    for keywords, order in (((), [1, 2, 0, 3]), (("slow",), [0, 1, 2, 3])):
        items = [SimpleNamespace(nodeid=name, keywords=keywords) for name in names]
        assert longest_first(items, stored) == [items[place] for place in order]


def test_stored_files_exist():
    files = {file_of(name) for table in STORED.values() for name in table}
    assert files
    assert not [file for file in files if not exists(file)], "any run with --store-durations drops them"


@pytest.mark.parametrize(("argument", "keyword"), [("a.py::one", ""), ("a.py", "one")])
def test_the_durations_of_a_part_of_a_file_are_not_stored(argument, keyword):
    options = {"--store-durations": True, "keyword": keyword}
    with pytest.raises(pytest.UsageError, match="name whole files"):
        durations.pytest_configure(SimpleNamespace(args=[argument], getoption=options.get))
