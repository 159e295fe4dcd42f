"""A script of events is read in the order of its times, or refused with all its mistakes at once."""

import pytest

from disttrain.cli.emulation.command import ACTIONS, load_events
from disttrain.cli.emulation.hosts import ImitatedHosts
from disttrain.core.errors import UserError


def written(folder, text):
    path = folder / "events.yaml"
    path.write_text(text)
    return str(path)


def test_events_come_in_the_order_of_their_times(tmp_path):
    script = "- {at: 1min, kill: 1}\n- {at: 5s, bandwidth: '100mbit,10mbit'}\n- {at: 500ms, bandwidth: 1gbit/1mbit, worker: 1}\n"
    events = load_events(written(tmp_path, script), ImitatedHosts(2, 2))
    assert [str(event) for event in events] == [
        "0.5s: bandwidth 1gbit/1mbit for worker 1", "5s: bandwidth 100mbit,10mbit", "60s: kill worker 1",
    ]  # fmt: skip
    assert events[2].record(60.0123) == {"at": 60.0, "seconds": 60.012, "kill": 1}


@pytest.mark.parametrize("action", ACTIONS[1:])
def test_every_action_names_its_worker(tmp_path, action):
    (event,) = load_events(written(tmp_path, f"- {{at: 0s, {action}: 1}}"), ImitatedHosts(2, 2))
    assert (event.action, getattr(event, action)) == (action, 1)


@pytest.mark.parametrize(
    ("event", "words"),
    [
        ("{at: 1s, cut: 2}", "events[1].cut: must be one of the workers 0 to 1 (got 2)"),
        ("{at: 1s, cut: -1}", "events[1].cut: must be at least 0 (got -1)"),
        ("{at: -1s, cut: 1}", "events[1].at: must be a duration such as 50ms"),
        ("{cut: 1}", "events[1].at: required, but not given"),
        ("{at: 1s, cutt: 1}", 'events[1].cutt: unknown key; did you mean "cut"? allowed: at, bandwidth, cut, freeze'),
        ("{at: 1s}", "events[1]: must have one of bandwidth, cut, restore, freeze, thaw, kill, restart (got none)"),
        ("{at: 1s, cut: 1, kill: 1}", "events[1]: must have one of bandwidth, cut, restore, freeze, thaw, kill, restart"),
        ("{at: 1s, cut: 1, worker: 1}", "events[1]: worker goes with bandwidth only"),
        ("{at: 1s, bandwidth: 10mb}", "events[1].bandwidth: must be a bit rate such as 100mbit"),
        ("{at: 1s, bandwidth: '1mbit,1mbit,1mbit'}", "events[1].bandwidth: must be one bandwidth for all"),
        ("{at: 1s, bandwidth: '1mbit,1mbit', worker: 0}", "events[1].bandwidth: must be a bit rate"),
        ("7", "events[1]: must be a section of keys and values"),
    ],
)  # fmt: skip
def test_a_mistake_is_told_by_line_event_key_and_what_is_allowed(tmp_path, event, words):
    path = written(tmp_path, f"- {{at: 1s, cut: 1}}\n- {event}\n")
    with pytest.raises(UserError) as error:
        load_events(path, ImitatedHosts(2, 2))
    assert f"{path}:2: {words}" in str(error.value)


def test_all_mistakes_are_told_at_once(tmp_path):
    path = written(tmp_path, "- {at: 1s, cut: 5}\n- {at: soon, kill: 0}\n- {at: 1s, at: 2s, kill: 0}\n")
    with pytest.raises(UserError) as error:
        load_events(path, ImitatedHosts(2, 2))
    places = sorted(line.split(": ")[1] for line in str(error.value).splitlines())
    assert [place.partition(".")[0] for place in places] == ["events[0]", "events[1]", "events[2]"]


@pytest.mark.parametrize(
    ("text", "words"), [("cut: 1", "must be a list of events"), ("", "must be a list"), ("[", "not valid YAML")]
)
def test_what_is_no_list_is_refused(tmp_path, text, words):
    with pytest.raises(UserError, match=words):
        load_events(written(tmp_path, text), ImitatedHosts(2, 2))


def test_a_file_that_is_not_there_is_named():
    with pytest.raises(UserError, match="/nowhere: cannot be read: no such file"):
        load_events("/nowhere", ImitatedHosts(2, 2))
