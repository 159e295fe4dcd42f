"""Plans for hosts with several GPUs: a host sends once, coding takes time, and rounds pass the host's memory."""

import re

import pytest

from disttrain.cli.planning.choice import ForecastInputs, Worker, forecast, forecast_to_take, times_of_run
from disttrain.cli.planning.command import advice
from disttrain.cli.planning.sharding import forecasts_of_fsdp
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies import CO2Config, DDPCastConfig, DDPConfig, EControlConfig, LocalSGDConfig, RareGossipConfig
from disttrain.strategies.auto import gpu_costs
from disttrain.strategies.auto.timeline import Link
from disttrain.worlds.process_groups import COMMUNICATOR_BYTES
from tests.cli.planning.plans import planned
from tests.training.small_run import write_config

WIDTH = 4096
LAYOUT = Layout(tuple(ParameterSlice(f"{each}.weight", (WIDTH, WIDTH), each * WIDTH**2) for each in range(64)), 64 * WIDTH**2)
BILLION = LAYOUT.numel


def cluster(gbit, hosts=2, devices=8, step=1.0, **fields):
    workers = (Worker(step, Link(gbit * 1e9)),) * hosts
    return ForecastInputs(LAYOUT, workers, "adamw", 10_000, devices=devices, **({"has_gpus": True} | fields))


@pytest.mark.parametrize(
    "config", [DDPCastConfig(), EControlConfig(), CO2Config(), RareGossipConfig()], ids=lambda each: each.name
)
def test_a_host_sends_what_a_single_worker_does(config):
    single, host = (forecast(config, cluster(100, devices=each, step=10.0)) for each in (1, 8))
    assert host.wire_bytes == pytest.approx(single.wire_bytes, rel=0.02)


def test_workers_in_no_group_share_their_hosts_link():
    grouped, apart = (forecast(DDPCastConfig(group_size=each), cluster(10)) for each in (None, 1))
    assert apart.wire_bytes == pytest.approx(8 * grouped.wire_bytes, rel=1e-3)


def test_torchs_all_reduce_takes_a_ring_of_all_gpus_unless_there_are_two_hosts():
    two, four = (forecast(DDPConfig(), cluster(10, hosts)).wire_bytes / BILLION for hosts in (2, 4))
    assert (two, four) == pytest.approx((4, 2 * 4 * 31 / 32), rel=1e-3)


def test_a_hosts_devices_divide_error_feedback_but_not_what_a_delay_needs():
    """EControl has three states. The rest is for one message."""
    prompt, late = (forecast(EControlConfig(delay=each), cluster(10)).memory_bytes / BILLION for each in (0, 1))
    assert 12 / 8 < prompt < 12 / 8 + 1.5  # its messages reserve the rest
    assert 10 <= late - prompt <= 14


def test_coding_takes_a_gpus_time_which_a_hosts_devices_divide():
    free, single, host = (
        forecast(EControlConfig(), each) for each in (cluster(1e3, 2, 1, has_gpus=False), cluster(1e3, 2, 1), cluster(1e3))
    )
    assert (free.coding_seconds, free.step_seconds) == (None, pytest.approx(1.0, abs=1e-3))
    assert single.coding_seconds > 3 * host.coding_seconds > 0
    assert single.step_seconds == pytest.approx(1.0 + single.coding_seconds, abs=5e-3)


def test_a_short_step_waits_for_the_hosts_launches():
    long, short = (forecast(EControlConfig(), cluster(100, step=each)).coding_seconds for each in (1.0, 0.01))
    assert short > 1.2 * long


def test_a_whole_run_counts_coding_too():
    situation = cluster(100)._replace(steps=4)
    expected = 4 * forecast(EControlConfig(), situation).step_seconds
    assert times_of_run(EControlConfig(), situation).steps[-1] == pytest.approx(expected, rel=1e-3)


def test_tcp_does_not_fill_a_very_fast_link():
    fast, faster = (forecast(DDPConfig(), cluster(each)).step_seconds for each in (100, 400))
    assert fast == faster > 4 * BILLION / gpu_costs.ETHERNET_BYTES_PER_SECOND[100]


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("passes", [1, 4])
def test_the_last_backward_pass_hides_gradients(is_sharded, passes):
    cast = forecast(DDPCastConfig(), cluster(10, is_sharded=is_sharded, passes=passes))
    hidden = 1.0 + cast.coding_seconds + 8 * cast.wire_bytes / 10e9 - cast.step_seconds
    assert hidden == pytest.approx(gpu_costs.BACKWARD_SHARE / passes, rel=0.06)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_hosts_gpus_each_send_a_part_of_a_round_by_a_connection_of_their_own(is_sharded):
    def exchange_seconds(devices):
        config = LocalSGDConfig(period=4, group_size=1 if is_sharded else devices)
        predicted = forecast(config, cluster(100, devices=devices, is_sharded=is_sharded))
        return 4 * (predicted.step_seconds - 1.0 - predicted.coding_seconds)

    assert exchange_seconds(1) > 4 * BILLION / gpu_costs.GLOO_BYTES_PER_SECOND > 3 * exchange_seconds(8)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_the_rounds_of_many_hosts_take_two_phases(is_sharded):
    config = CO2Config(period=64, keeps_progress=True)
    two, eight = (forecast(config, cluster(100, hosts, is_sharded=is_sharded)).wire_bytes for hosts in (2, 8))
    assert 1.7 * two < eight < 3 * two


def test_fsdp_over_all_hosts_sends_the_weights_too_and_in_every_pass():
    def sent(frozen_bytes=0, **fields):
        return [each.wire_bytes / BILLION for each in forecasts_of_fsdp(cluster(10, is_sharded=True, **fields), frozen_bytes)]

    assert sent() == pytest.approx([3 * 4 * 15 / 16, 2], rel=1e-3)
    assert sent(passes=2) == pytest.approx([2 * 3 * 4 * 15 / 16, 2], rel=1e-3)
    assert sent(frozen_bytes=2 * BILLION) == pytest.approx([(3 * 4 + 2 * 2) * 15 / 16, 2], rel=1e-3)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_gradients_are_advised_as_long_as_they_beat_one_host(is_sharded):
    def taken(gbit):
        return forecast_to_take(cluster(gbit, step=2.0, is_sharded=is_sharded)).title.partition(" period")[0]

    coded = "quantized bits=2"
    assert taken(100) == ("ddp_cast" if is_sharded else "ddp")
    assert [taken(10), taken(3), taken(1)] == ["quantized", coded, f"{coded} delay=1"]
    rounds = advice(cluster(0.2, step=2.0, is_sharded=is_sharded))["use"]
    assert rounds == "strategy.name=auto" if is_sharded else "strategy.group_size=8" in rounds


def rows_of(output):
    return re.findall(r"^(?:ddp|ddp_cast|econtrol|co2|gossip)  .*", output, re.MULTILINE)


def test_groups_are_hosts_as_those_of_devices_are(capsys, tmp_path):
    def output(*arguments):
        code, said, error = planned(capsys, write_config(tmp_path), "strategy.name=econtrol", "--step-time", "10ms", *arguments)
        assert code == 0, error
        return said

    by_devices = output("--workers", "2", "--devices", "2", "--link", "10mbit")
    by_groups = output("--workers", "4", "strategy.group_size=2", "--link", "1gbit,10mbit,1gbit,1gbit", "--speeds", "1,2,1,1")
    assert len(rows_of(by_devices)) == 5
    assert [row.split() for row in rows_of(by_devices)] == [row.split() for row in rows_of(by_groups)]
    assert "for each of 4 devices" in by_devices
    assert "modelled" in by_devices


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("--devices", "0"), "--devices: must be at least 1"),
        (("--workers", "3", "strategy.name=econtrol", "strategy.group_size=2"), "does not divide 3 workers"),
        (("--devices", "2", "strategy.name=econtrol", "strategy.group_size=3"), "does not divide 4 workers"),
        (("--devices", "2", "--link", "1gbit,1gbit,1gbit,1gbit"), "one for each of the 2 workers"),
    ],
)
def test_mistakes_are_named(capsys, tmp_path, arguments, complaint):
    code, _, error = planned(capsys, write_config(tmp_path), "--step-time", "1s", *arguments)
    assert code == 2
    assert complaint in error


@pytest.mark.parametrize("is_sharded", [False, True])
def test_the_delay_is_advised_only_where_its_memory_fits(is_sharded):
    needed = 12 * BILLION // (8 if is_sharded else 1) + 2 * COMMUNICATOR_BYTES
    roomy, tight = (cluster(1, step=2.0, is_sharded=is_sharded, spare_bytes=round(share * needed)) for share in (1.1, 0.9))
    assert forecast_to_take(roomy).strategy.delay == 1
    assert forecast_to_take(tight).title == "quantized bits=2"
