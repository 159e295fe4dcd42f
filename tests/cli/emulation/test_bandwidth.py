"""Bandwidths read what people write, and shapers get buckets that fit."""

import pytest
from hypothesis import given, strategies as st

from disttrain.cli.emulation.network import LEAST, ShapedLink, bucket_bytes, describe, parse_links, segment_bytes

FAST, SLOW, LOPSIDED = ShapedLink(down=10**8, up=10**8), ShapedLink(down=10**7, up=10**7), ShapedLink(down=10**8, up=10**7)
HEADERS, PACKET = 66, 1514


@pytest.mark.parametrize(
    ("spec", "links"),
    [
        ("100mbit", (FAST, FAST, FAST)),
        ("100mbit/10mbit", (LOPSIDED, LOPSIDED, LOPSIDED)),
        ("100mbit,100mbit/10mbit,10mbit", (FAST, LOPSIDED, SLOW)),
    ],
)
def test_one_bandwidth_is_for_all_and_several_are_one_each(spec, links):
    assert parse_links(spec, 3) == links
    assert describe(links) == spec


@pytest.mark.parametrize(
    ("spec", "words"),
    [
        ("100mb", "must be a bit rate such as 100mbit"),
        ("100mbit,10mbit", "one for each of the 3 workers, not 2"),
        ("100mbit,10mbit,", "'' must be a bit rate"),
        ("100mbit/10mbit/1mbit", "must be a bit rate"),
        ("100mbit/", "must be a bit rate"),
        ("0mbit", "more than 0"),
        ("99kbit", "must be at least 100kbit, or down/up such as 100mbit/10mbit"),
    ],
)
def test_what_is_no_bandwidth_is_refused_with_what_is_allowed(spec, words):
    with pytest.raises(ValueError, match=words):
        parse_links(spec, 3)


@given(st.integers(LEAST, 10**11))
def test_the_largest_segment_fits_into_the_bucket_with_the_headers_of_all_its_packets(rate):
    segment = segment_bytes(rate)
    packets = -(-segment // (PACKET - HEADERS))
    assert PACKET < segment + packets * HEADERS <= max(bucket_bytes(rate), 65_536 * 1.05)


@pytest.mark.parametrize("rate", [10**6, 10**7, 10**9])
def test_an_idle_link_gives_a_message_a_head_start_of_some_milliseconds_at_most(rate):
    assert bucket_bytes(rate) * 8 / rate < 0.035
