"""The conclusions from a trial's times, on times that are written down here."""

import json
import subprocess
from dataclasses import asdict

import pytest

from disttrain.programs.profiling.findings import findings_of
from disttrain.programs.profiling.report import advice_lines, block_lines

SETTING = {
    "versions": {"torch": "2.13.0"},
    "hosts": 2,
    "devices": {"A40": 2},
    "backend": "nccl",
    "link_bytes_per_second": 1e8,
    "latency_seconds": 1e-4,
    "models": 1,
    "is_sharded": False,
    "takes_strategies": True,
    "trained_parameters": 10**6,
    "gradient_bytes": 10**8,
    "model_bytes": 10**8,
}
COMMAND = ["torchrun", "secret project.py"]


def results(computing=(1.0, 1.0), loading=((0.0,) * 4,) * 2, exchanges=None, kind="in_loaders", rounds=3):
    """Two workers that wait for each other in every step. ``exchanges`` has the seconds that each adds to a step."""

    def worker(rank, name, added):
        steps = []
        for inputs in zip(*loading, strict=True):
            ready = [each + its_input for each, its_input in zip(computing, inputs, strict=True)]
            whole = (ready[rank] if name == "none" else max(ready)) + added  # for the limit, the clock pauses while it waits
            times = {"whole": whole, "in_loaders": 0.0, "between_steps": inputs[rank], "in_optimizers": 0.0, "num_pauses": 1}
            steps.append(times | {kind: inputs[rank]})
        return {"steps": steps, "peak_bytes": 10**9 + rank, "sending": []}

    added = {"own": 0.0, "none": 0.0} | (exchanges or {})
    turns = [
        {"exchange": name, "workers": [worker(rank, name, seconds) for rank in range(2)]}
        for _ in range(rounds)
        for name, seconds in added.items()
    ]
    return {"turns": turns, "setting": dict(SETTING), "passes_in_a_step": 1}


def slow_down(turn, seconds, steps=slice(None), keys=("whole",)):
    for worker in turn["workers"]:
        for step in worker["steps"][steps]:
            for key in keys:
                step[key] += seconds


def words_of(findings):
    return " ".join(" ".join([*block_lines(findings), *advice_lines(findings, COMMAND)]).split())


@pytest.mark.parametrize(
    ("planted", "cause", "parts"),
    [
        ({"exchanges": {"own": 0.05}}, "none", (1.0, 0.0, 0.05, 0.0)),
        ({"exchanges": {"own": 2.0}}, "network", (1.0, 0.0, 2.0, 0.0)),
        ({"computing": (1.0, 1.5)}, "slower workers", (1.0, 0.0, 0.0, 0.5)),
        ({"loading": [[0.0] * 4, [0.5] * 4]}, "input", (1.0, 0.5, 0.0, 0.0)),
        ({"loading": [[0.0] * 3 + [2.0]] * 2}, "input", (1.0, 0.5, 0.0, 0.0)),
        ({"loading": [[0.5] * 4] * 2, "kind": "between_steps"}, "input", (1.0, 0.5, 0.0, 0.0)),
        ({"computing": (1.0, 1.5), "loading": [[1.0] * 4] * 2, "exchanges": {"own": 0.7}}, "input", (1.0, 1.0, 0.7, 0.5)),
        ({"exchanges": {"none": 0.1}}, "none", (1.0, 0.0, 0.0, 0.0)),
    ],
)
def test_the_parts_of_a_step_are_those_that_were_planted(planted, cause, parts):
    findings = findings_of(results(**planted), "")
    assert findings.cause == cause
    assert tuple(findings.step.values()) == pytest.approx(parts)
    advice = " ".join(advice_lines(findings, COMMAND))
    assert ("The network is not your problem" in advice) == (cause == "none")
    assert ("Worker 1 is the slowest" in advice) == (cause == "slower workers")


def test_an_evaluation_between_two_steps_does_not_count():
    timed = results()
    slow_down(timed["turns"][0], 60, slice(2, 3))
    assert findings_of(timed, "").cause == "none"


@pytest.mark.parametrize("step", [0, 2])
@pytest.mark.parametrize("turn", range(3))
@pytest.mark.parametrize("loading", [0.0, 0.001])
def test_a_rollout_counts_alike_in_all_rows_wherever_it_falls(turn, step, loading):
    timed = results(exchanges={"4 bits": 0.0}, loading=[[loading] * 4] * 2)
    slow_down(timed["turns"][turn], 36, slice(step, step + 1), keys=("whole", "between_steps"))  # once in 36 steps
    findings = findings_of(timed, "")
    assert [each.step_seconds for each in findings.exchanges.values()] == pytest.approx([2 + loading] * 3)
    assert findings.step["input"] == pytest.approx(loading or 1.0)
    assert findings.step["network"] == pytest.approx(0)


def test_the_rows_of_a_busy_machine_give_no_advice():
    """These are the rows of TRL's DPO with a tiny model, whose 6.4 MB need 40 ms on the link."""
    rows = {"own": 4.674, "16 bits": 2.361, "4 bits": 5.253, "2 bits": 2.676, "none": 2.423}
    timed = results(computing=(0, 0), exchanges=rows)
    timed["setting"] |= {"gradient_bytes": 6.4e6, "link_bytes_per_second": 1.6e8}
    findings = findings_of(timed, "")
    assert (findings.cause, findings.advised, findings.contradictions) == ("unclear", None, ["beyond the link"])
    assert "seems to take 2,251 ms of a step, whose exchange needs an estimated 40.2 ms" in words_of(findings)
    assert advice_lines(findings, COMMAND)[-1].startswith("  disttrain profile ")
    assert "times as many steps" not in words_of(findings)


@pytest.mark.parametrize(
    ("exchanges", "loaded_turns", "contradictions"),
    [
        ({"4 bits": 0.0}, range(4), ["spread"]),  # the load lasts for two turns of the program's own, and one of each other
        ({"4 bits": 0.0}, [0], ["spread"]),
        ({"4 bits": 0.0}, [1, 4], ["below the limit"]),
        ({"own": 3.0, "4 bits": 0.1}, range(4), []),  # a slow link shows in spite of the load
        ({"own": 0.8, "4 bits": 0.1}, [2], ["spread"]),
    ],
)
def test_load_that_comes_and_goes_is_not_blamed_on_the_network(exchanges, loaded_turns, contradictions):
    timed = results(exchanges=exchanges)
    for turn in loaded_turns:
        slow_down(timed["turns"][turn], 1.0)
    findings = findings_of(timed, "")
    assert findings.contradictions == contradictions
    assert (findings.cause, findings.advised) == (("unclear", None) if contradictions else ("network", "4 bits"))
    assert ("The rows contradict each other" in words_of(findings)) == bool(contradictions)


def test_each_row_shows_its_fastest_and_slowest_turn():
    timed = results()
    slow_down(timed["turns"][2], 0.25)
    assert "the program's own 1,000 ms 1,000 to 1,250 ms 1.00" in words_of(findings_of(timed, ""))


@pytest.mark.parametrize(("network", "cause"), [(0.0, "optimizer"), (0.5, "network")])
def test_an_optimizer_that_sends_is_named_with_its_time(network, cause):
    timed = results(exchanges={"own": network})
    for turn in timed["turns"]:
        slow_down({"workers": turn["workers"][1:]}, 0.7, keys=("in_optimizers",))  # the other one only sends
        if turn["exchange"] == "none":
            slow_down({"workers": turn["workers"][:1]}, -0.7)
        turn["workers"][1]["sending"] = ["ZeroRedundancyOptimizer"]
    findings = findings_of(timed, "")
    assert findings.cause == cause
    assert findings.step["slower workers"] == pytest.approx(0)
    assert "sends by itself: ZeroRedundancyOptimizer. Its step takes 700 ms" in words_of(findings)
    assert "The network is not your problem" not in words_of(findings)


def test_the_advised_command_reaches_a_shell_word_for_word():
    words = ["printf", "%s\\0", "two words", "it's", '"$(touch x)"', "a;b", "*", "", "é\n", "{0}", "[bold]"]
    line = advice_lines(findings_of(results(), ""), words)[-1]
    assert subprocess.run(["sh", "-c", line], capture_output=True, text=True).stdout.split("\0")[:-1] == words[2:]


@pytest.mark.parametrize(
    ("seconds", "command"),
    [
        ((1.0, 0.3, 0.1), "attach strategy.name=quantized strategy.bits=2"),
        ((1.0, 0.12, 0.1), "attach strategy.name=quantized"),
        ((0.1, 0.2, 0.3), "attach strategy.name=ddp_cast"),
        ((1.9, 1.9, 2.5), "profile"),
    ],
)
def test_the_advice_has_as_many_bits_as_are_nearly_the_fastest(seconds, command):
    findings = findings_of(results(exchanges=dict(zip(("16 bits", "4 bits", "2 bits"), seconds, strict=True), own=2.0)), "")
    assert advice_lines(findings, COMMAND)[-1] == f"  disttrain {command} torchrun 'secret project.py'"


@pytest.mark.parametrize("cut_short", ["", "the program has ended"])
def test_a_model_that_is_sharded_inside_one_host_is_told_the_setting_and_not_to_train_longer(cut_short):
    timed = results(exchanges={"own": 3.0})
    timed["setting"] |= {"is_sharded": True, "hosts": 1, "takes_strategies": False}
    words = words_of(findings_of(timed, cut_short))
    assert "strategy.group_size=1" in words
    assert "64 steps" not in words


def test_missing_rows_are_told():
    findings = findings_of(results(exchanges={"own": 3.0}), "the program has ended")
    assert {name: each.step_seconds for name, each in findings.exchanges.items()} == {"own": 4.0, "none": 1.0}
    block = "\n".join(block_lines(findings))
    assert "not timed, because the program has ended" in block
    assert "No loss was measured" in block
    assert json.loads(json.dumps(asdict(findings)))["exchanges"]["own"]["peak_bytes"] == 10**9 + 1


@pytest.mark.parametrize(("is_sharded", "cure"), [(False, "no_sync()"), (True, "set_requires_all_reduce(False)")])
def test_the_advice_to_accumulate_says_how_to_send_only_once(is_sharded, cure):
    times = results(exchanges={"own": 1.0, "4 bits": 2.0})
    times["setting"]["is_sharded"] = is_sharded
    assert cure in words_of(findings_of(times, ""))


def test_a_trial_that_has_sent_weights_names_its_learning_rates():
    weights = {"learning_rates": [1e-6, 4e-6], "usual_bits": {"2e-05": 1.14}}
    said = " ".join(block_lines(findings_of(results() | {"weights": weights}, "")))
    assert "timed at a learning rate of 1e-06 to 4e-06" in said
    assert "1.1 at 2e-05" in said
    assert "learning rate" not in " ".join(block_lines(findings_of(results(), "")))


@pytest.mark.parametrize(
    ("exchanges", "share", "strategy"), [({}, "10%", "ddp"), ({"own": 3.0, "4 bits": 0.25}, "8%", "quantized")], ids=str
)
def test_another_optimizers_time_is_shown_and_the_advised_command_keeps_it(exchanges, share, strategy):
    timed = results(exchanges=exchanges) | {"optimizer": "cosmos"}
    for step in (step for turn in timed["turns"] for worker in turn["workers"] for step in worker["steps"]):
        step["in_the_swap"] = 0.1
    findings = findings_of(timed, "")
    assert f"cosmos adds 100 ms to the program's AdamW in every row below. That is {share} of" in words_of(findings)
    advice = advice_lines(findings, ["optimizer.name=cosmos", "torchrun"])
    assert advice[-1] == f"  disttrain attach strategy.name={strategy} optimizer.name=cosmos torchrun"
