"""`disttrain emulate SCRIPT`: whatever a user's own script does, it does it over the emulated links."""

import signal

import pytest

from disttrain.worlds.process.start import available_cores
from tests.cli.emulation.emulated import Emulation, needs_root

PLAIN = """
import os, socket, sys
if os.environ["RANK"] == "0":
    interfaces = [name for _, name in socket.if_nameindex()]
    print("I have", *interfaces, "for", *sys.argv[2:])
"""


@needs_root
@pytest.mark.slow
def test_any_script_runs_behind_its_link(tmp_path):
    """Without torch, so that this test is cheap."""
    emulation = Emulation(tmp_path, "5 steps", bandwidth="20mbit", script=PLAIN)
    code, output, error = emulation.end()
    assert code == 0, error
    assert "I have lo eth0 for 5 steps" in output
    assert f"have their output in {emulation.run / 'logs'}" in output
    assert max(emulation.report()["sent_bytes"]) < 10_000
    emulation.assert_nothing_left()


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("asked", [None, "7"])
def test_a_scripts_workers_divide_the_cores_unless_the_user_sets_their_threads(tmp_path, monkeypatch, asked):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    if asked:
        monkeypatch.setenv("OMP_NUM_THREADS", asked)
    code, output, error = Emulation(tmp_path, script="import os; print('with', os.environ['OMP_NUM_THREADS'], 'threads')").end()
    assert code == 0, error
    assert f"with {asked or max(1, available_cores() // 2)} threads" in output


PLACES = """
import os, socket, sys
names = "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"
with socket.socket(type=socket.SOCK_DGRAM) as probe:
    probe.connect((os.environ["MASTER_ADDR"], 1))
    print(*map(os.environ.get, names), probe.getsockname()[0], file=open(f"{sys.argv[2]}/{os.environ['RANK']}.txt", "w"))
"""


@needs_root
@pytest.mark.slow
def test_the_workers_of_a_host_share_its_address_and_have_torchruns_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    code, _, error = Emulation(tmp_path, tmp_path, "--hosts", "2", workers=4, script=PLACES).end()
    assert code == 0, error
    told = [(tmp_path / f"{rank}.txt").read_text().strip() for rank in range(4)]
    assert told == ["0 0 2 0 10.77.0.1", "1 1 2 0 10.77.0.1", "2 0 2 1 10.77.0.2", "3 1 2 1 10.77.0.2"]


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(("sharding", "strategy"), [("none", "quantized"), ("full", "quantized"), ("fsdp", "gossip")])
def test_a_config_runs_on_hosts_of_several_processes(tmp_path, sharding, strategy):
    settings = f"training.sharding={sharding}", f"strategy.name={strategy}", "training.steps=12"
    emulation = Emulation(tmp_path, *settings, "--hosts", "2", workers=4, events="- {at: 0s, bandwidth: 50mbit, worker: 3}")
    code, output, error = emulation.end(timeout=240)
    assert code == 0, error
    assert "4 workers of 2 hosts" in output
    assert 0 < max(emulation.report()["sent_bytes"]) < 12 * 4 * 110_944


LOOP = """
import sys, torch, disttrain
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(300, 300, bias=False))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
if sys.argv[2] == "attached":
    exchange = disttrain.attach(model, optimizer, "co2", period=10)
for step in range(int(sys.argv[3])):
    model(torch.randn(4, 300)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
if sys.argv[2] == "attached":
    exchange.finish()
"""


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(("loop", "exchanges"), [("plain", 21), ("attached", 3)])  # with the copy with which DDP begins
def test_what_a_loop_sends_is_counted_at_its_links(tmp_path, loop, exchanges):
    emulation = Emulation(tmp_path, loop, "20", bandwidth="20mbit", script=LOOP, events="- {at: 0s, bandwidth: 30mbit}")
    code, output, error = emulation.end()
    assert code == 0, error
    assert "event     0s: bandwidth 30mbit" in output
    assert "over the slowest link, of" in output
    assert max(emulation.report()["sent_bytes"]) == pytest.approx(exchanges * 4 * 300 * 300, rel=0.15)


SHARDED = """
import torch, disttrain
from torch.distributed.fsdp import fully_shard

torch.distributed.init_process_group("gloo")
model = fully_shard(torch.nn.Linear(512, 512, bias=False))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
exchange = disttrain.attach(model, optimizer, "quantized")
for step in range(40):
    model(torch.randn(4, 512)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
exchange.finish()
"""


@needs_root
@pytest.mark.slow
def test_each_worker_is_a_host_so_that_a_sharded_model_sends_few_bits(tmp_path):
    emulation = Emulation(tmp_path, script=SHARDED)
    code, _, error = emulation.end()
    assert code == 0, error
    assert "stays sharded over 2 processes in 2 hosts" in error
    bytes_of_fsdp = 40 * 4 * 512 * 512  # half of the weights, and half of the gradients
    bits = 5 + 21  # of a gradient with its scales, and of the exact change of a weight in float32
    assert max(emulation.report()["sent_bytes"]) < bytes_of_fsdp * bits / (32 + 32)


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGINT])
def test_a_stopped_script_leaves_nothing(tmp_path, stop):
    emulation = Emulation(tmp_path, "plain", "100000", script=LOOP, events="- {at: 1s, cut: 1}")
    emulation.wait_for_event()
    assert emulation.notice_namespaces() == 3
    emulation.process.send_signal(stop)
    assert emulation.end()[0] in (1, -signal.SIGKILL)
    emulation.assert_nothing_left()


RUN = """
import os, signal, sys, torch, disttrain

run = disttrain.Run.from_config(*sys.argv[2:], sys.argv[1:2])
model, optimizer = run.prepare(torch.nn.Linear(300, 300))
for (inputs,) in run.shard(torch.utils.data.TensorDataset(torch.randn(64, 300))):
    loss = model(inputs).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.record(loss=loss)
    if run.step == 9 and run.rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
run.finish()
"""


@needs_root
@pytest.mark.slow
def test_a_killed_run_of_a_script_is_restarted_and_reported_step_by_step(tmp_path):
    config = "training: {steps: 20, batch_size: 8}\ncheckpoint: {every: 5}\nrecording: {log_every: 1, report: false}"
    (tmp_path / "run.yaml").write_text(config)
    emulation = Emulation(tmp_path, tmp_path / "run.yaml", "--max-restarts", "1", script=RUN)
    code, output, error = emulation.end(timeout=240)
    assert code == 0, error
    assert "killed by SIGKILL; starting all workers again, 1 restart left" in error
    assert "continuing from step" in output
    report = emulation.report()
    assert (report["restarts"], report["steps"]) == (1, 20)
    assert report["predicted_communication_seconds"] < report["median_step_seconds"]
