"""Join lines and addresses are read back exactly, and their secrets show nowhere else."""

import re
import shlex
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from disttrain.core.errors import UserError
from disttrain.hub.store.join_lines import HubAddress, JoinLine, parse_hub
from disttrain.hub.store.places import BucketPlace, FolderPlace, HubPlace, join_host, split_host
from disttrain.hub.store.secret import Secret

SECRET = Secret(bytes(range(16)))
HUB = HubPlace("127.0.0.1", 4242, pin=bytes(range(32)))
LINE = JoinLine(SECRET, HUB)
ADDRESS = HubAddress(SECRET, HUB)
seeded = settings(max_examples=100, derandomize=True, database=None, deadline=None)

hosts = st.ip_addresses().map(str) | st.sampled_from(["localhost", "hub.example.org"])
ports = st.none() | st.integers(0, 65535)
paths = st.sampled_from(["", "/a", "/a.b/c-d"])
places = st.one_of(
    st.builds(HubPlace, hosts, ports, paths, st.none() | st.binary(min_size=32, max_size=32)),
    st.builds(BucketPlace, st.just("a.b"), paths, st.sampled_from([None, "http://[::1]:9"]), st.sampled_from([None, "auto"])),
    st.builds(FolderPlace, st.sampled_from([Path("/mnt/a"), Path("/a b/ä,c=d@e")])),
)
lines = st.builds(JoinLine, st.binary(min_size=16, max_size=16).map(Secret), places)
marks = st.sampled_from([*"@:/,=[].%~\0\n\ud800", "..", "://", ",pin=", ",endpoint=", "99999"]) | st.text(max_size=3)


@seeded
@given(lines)
def test_a_line_is_read_back_exactly(line):
    assert JoinLine.parse(f" {line.text()}\n") == line


@settings(seeded, max_examples=300)
@given(lines, st.sampled_from(["run-", "hub-", "", "env:", "@"]), st.integers(0, 120), st.integers(0, 8), marks)
def test_a_garbled_text_is_read_or_refused_without_showing_its_secret(line, start, position, cut, mark):
    secret, _, place = line.text().removeprefix("run-").partition("@")
    position %= len(place) + 1
    place = place[:position] + mark + place[position + cut :]
    for parse, text in (
        (JoinLine.parse, f"{start}{secret}@{place}"),
        (parse_hub, f"{start}{secret}@{place}"),
        (parse_hub, place),
    ):
        try:
            shown = repr(result := parse(text))
        except UserError as error:
            shown = str(error)
        else:
            assert parse(result.text()) == result
        assert secret not in shown


@seeded
@given(st.text("0123456789af:.[]%-\n", max_size=12))
def test_a_host_is_refused_or_read_back(text):
    try:
        parsed = split_host(text)
    except UserError:
        return
    assert split_host(join_host(*parsed)) == parsed


def test_a_mistyped_character_of_a_secret_is_noticed():
    text = LINE.text()
    for position in range(len("run-"), text.index("@")):
        with pytest.raises(UserError, match="cut or mistyped"):
            JoinLine.parse(text[:position] + ("a" if text[position] != "a" else "b") + text[position + 1 :])


def test_only_text_shows_the_secret_and_it_needs_no_quotes():
    for holder in (LINE, ADDRESS, SECRET):
        assert SECRET.text() in holder.text() == shlex.quote(holder.text())
        for form in (SECRET.text(), repr(SECRET.value), SECRET.token):
            assert form not in f"{holder} {holder!r}"


def test_a_line_may_be_kept_in_a_variable_or_a_file(tmp_path, monkeypatch):
    monkeypatch.setenv("LINE", LINE.text())
    (tmp_path / "hub").write_text(ADDRESS.text() + "\r\n", encoding="utf-8-sig")
    assert JoinLine.parse("env:LINE") == LINE
    assert parse_hub(f"@{tmp_path}/hub") == ADDRESS


@pytest.mark.parametrize(
    ("parse", "text", "words"),
    [
        (JoinLine.parse, ADDRESS.text(), "is for --hub"),
        (JoinLine.parse, "0123456789abcdef@127.0.0.1:4242", "run-SECRET@PLACE"),
        (JoinLine.parse, LINE.text()[:-1], "pin= of the hub's address is cut"),
        (JoinLine.parse, LINE.text() + "a" * 10**6, "at most 2000"),
        (JoinLine.parse, "env:NO_SUCH_VARIABLE", "NO_SUCH_VARIABLE is not set"),
        (JoinLine.parse, "@/no/such/file", "No such file"),
        (JoinLine.parse, "@/dev/zero", "run-SECRET@PLACE"),
        (parse_hub, LINE.text(), "is for `disttrain join`"),
        (parse_hub, HUB.text(), "secret is missing"),
        (parse_hub, "127.0.0.1:4242", "the address that `disttrain hub` prints"),
        (parse_hub, "gs://bucket", "s3://BUCKET/PATH"),
        (parse_hub, "s3://bucket/../other", "must not begin with a dot"),
        (parse_hub, "s3://bucket,key=x", "only endpoint= and region="),
        (parse_hub, "s3://bucket,endpoint=127.0.0.1", "must begin with https://"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_a_mistake_is_named(parse, text, words):
    with pytest.raises(UserError, match=re.escape(words)) as caught:
        parse(text)
    assert SECRET.text() not in str(caught.value)
