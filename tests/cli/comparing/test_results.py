"""Times, the winner and the notes follow from made-up losses as one would compute them by hand."""

import pytest

from disttrain.cli.comparing.notes import as_fast_as_the_winner, notes_on
from disttrain.cli.comparing.results import ComparisonResults, RowResult, share_of_gain
from disttrain.cli.comparing.study import Conditions
from disttrain.config import RunConfig
from disttrain.strategies.auto.timeline import Link

CONDITIONS = Conditions(RunConfig(), 2, Link(1e6), None, "cpu", 100, True, 1)


def results(gain_of_doubling=0.2, **rows):
    """Each row is a loss, its seconds and its bytes. Two seeds differ by 0.02, and the last exchanges take a second."""
    made = [
        RowResult(name, "finished", workers=1 + (name != "alone"), steps=100, loss=loss, seconds=seconds, sent_bytes=sent)
        for name, (loss, seconds, sent) in ({"alone": (2.2, 11, 0), "ddp": (2.0, 101, 1000)} | rows).items()
    ]
    found = ComparisonResults(made, 0.02, gain_of_doubling)
    for row in made:
        row.ending_seconds = 1.0
        row.seconds_to_ddp_loss = found.seconds_to_ddp_loss(row)
    return found


def test_a_share_is_1_for_ddp_and_below_0_for_harm():
    assert [share_of_gain(2.5, 2.0, loss) for loss in (2.0, 2.5, 2.75)] == [1, 0, -0.5]


def test_a_row_needs_twice_the_steps_for_what_ddp_gains_from_twice_the_steps():
    found = results(behind=(2.4, 11, 1), ahead=(1.8, 11, 1), far_ahead=(0.1, 11, 1), lost=(9.0, 11, 1))
    times = {row.name: row.seconds_to_ddp_loss for row in found.rows}
    assert times == pytest.approx({"alone": 21, "ddp": 101, "behind": 41, "ahead": 6, "far_ahead": 3.5, "lost": None})
    assert found.winner.name == "far_ahead"


def test_where_more_steps_gain_nothing_only_rows_with_ddps_loss_have_a_time():
    found = results(None, equal=(2.01, 50, 1), behind=(2.03, 11, 1))
    assert [row.seconds_to_ddp_loss for row in found.rows] == [None, 101, 50, None]


def test_rows_that_could_win_with_another_seed_are_named():
    found = results(first=(2.0, 11, 1), close=(2.01, 11, 1), far=(2.05, 11, 1))
    assert [row.name for row in as_fast_as_the_winner(found)] == ["close"]


def test_the_notes_tell_harm_wasted_bytes_ties_and_the_risk_of_a_short_run():
    found = results(harms=(2.3, 11, 10), useless=(2.19, 11, 10), wasteful=(2.01, 101, 990), fine=(2.1, 11, 10))
    notes = "\n".join(f"{label}: {sentence}" for label, sentence in notes_on(found, CONDITIONS))
    assert "harm: harms ends worse than one worker alone, with 2.300 against 2.200\n" in notes
    assert "harm: useless ends no better than one worker alone" in notes
    assert "bytes: wasteful sends about as much as ddp" in notes
    assert "These rows differ by less: ddp and wasteful; useless and alone\n" in notes
    assert "a short run may mislead: these trainings have 100 steps, and yours has 1,000" in notes
    assert "fine" not in notes


def test_a_row_that_beats_ddp_is_explained():
    notes = dict(notes_on(results(ahead=(1.9, 11, 1), equal=(1.99, 11, 1)), CONDITIONS))
    assert notes["gain"].startswith("the loss of ahead is below that of ddp")


def test_where_one_worker_beats_ddp_no_strategy_is_blamed_or_credited():
    notes = notes_on(results(alone=(1.8, 11, 0), same=(2.0, 11, 1)), CONDITIONS)
    (verdict,) = [sentence for label, sentence in notes if label in ("gain", "harm")]
    assert "raise --steps" in verdict


@pytest.mark.parametrize("samples", [2, 16])
def test_few_held_out_samples_get_a_note(samples):
    found = results()
    for row in found.rows:
        row.validated_samples = samples
    assert ("validation" in dict(notes_on(found, CONDITIONS))) == (samples == 2)


def test_no_row_is_accused_where_ddp_itself_gains_nothing():
    labels = [label for label, _ in notes_on(results(alone=(2.01, 11, 0), same=(2.0, 11, 1)), CONDITIONS)]
    assert "gain" in labels
    assert "harm" not in labels


@pytest.mark.parametrize(
    ("rate", "period", "delay", "is_warned"),
    [(0.016, 8, 4, True), (0.004, 8, 4, False), (0.016, 1, 0, False), (0.016, 1, 1, False)],
)
def test_a_winning_auto_is_told_that_its_higher_rate_is_for_rounds(rate, period, delay, is_warned):
    found = results(auto=(1.9, 11, 1))
    found["ddp"].rate, found["auto"].rate, found["auto"].metrics = 0.004, rate, {"period": period, "delay": delay}
    assert ("lower its rate" in dict(notes_on(found, CONDITIONS))["choice"]) == is_warned


@pytest.mark.parametrize("searches", [False, True])
def test_a_row_that_has_lost_the_configs_rate_says_so_unless_it_has_searched_one(searches):
    found = results(cosmos=(2.5, 11, 1))
    for row in found.rows:
        row.optimizer = "cosmos" if row.name == "cosmos" else "adamw"
        row.rate = 0.002
    notes = dict(notes_on(found, Conditions(RunConfig(), 2, Link(1e6), None, "cpu", 100, searches, 1)))
    assert ("cosmos has cosmos at 0.002, and not the config's adamw at 0.001" in notes.get("rate", "")) != searches
