import logging
import subprocess
import sys

import pytest

from disttrain.core.log import WithoutRepeats


def test_a_filter_without_repeats_goes_by_the_whole_text():
    once = WithoutRepeats()
    records = [logging.makeLogRecord({"msg": "%s", "args": (text,)}) for text in ("one", "two", "one")]
    assert [once.filter(each) for each in records] == [True, True, False]


HABITS = {
    "a handler on the console": "logging.basicConfig(level='INFO')",
    "one on stdout": "logging.basicConfig(stream=sys.stdout)",
    "a filter": "logging.basicConfig(); logging.root.handlers[0].addFilter(lambda record: False)",
    "a new config": "logging.config.dictConfig({'version': 1})",
    "no logging": "logging.disable()",
    "quiet libraries": "[logging.getLogger(name).setLevel('ERROR') for name in logging.root.manager.loggerDict]",
}


def after(habit, folder):
    program = f"""
import logging.config, sys
from disttrain.core.log import at_any_level, logger
{habit}
with at_any_level():
    logger.info("the end")
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, check=True)
    return done.stdout + done.stderr


@pytest.mark.parametrize("habit", HABITS.values(), ids=HABITS)
def test_closing_lines_arrive_once_and_with_our_name(habit, tmp_path):
    assert after(habit, tmp_path) == "disttrain: the end\n"


def test_a_programs_log_file_gets_them_too(tmp_path):
    assert after("logging.basicConfig(filename='log', format='%(message)s')", tmp_path) == "disttrain: the end\n"
    assert (tmp_path / "log").read_text() == "the end\n"
