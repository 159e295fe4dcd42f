import logging

from disttrain.core.log import WithoutRepeats


def test_a_filter_without_repeats_goes_by_the_whole_text():
    once = WithoutRepeats()
    records = [logging.makeLogRecord({"msg": "%s", "args": (text,)}) for text in ("one", "two", "one")]
    assert [once.filter(each) for each in records] == [True, True, False]
