"""A user's program that takes every way into the core, in two new interpreters, and reports what it has imported."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

STEPS = 12


def small_installation():
    page = (Path(__file__).parents[1] / "docs" / "install.md").read_text()
    return re.search("pip install (torch numpy .*)", page)[1].split()


def run(python, folder, absent=()):
    """Returns the first worker's report. The workers cannot import the modules in ``absent``."""
    variables = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    workers = [subprocess.Popen([*python, "-P", __file__, str(rank), *absent], cwd=folder, env=variables) for rank in (0, 1)]
    try:
        assert [worker.wait(timeout=200) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
    return json.loads((folder / "report_0.json").read_text())


def loss_ratio(strategy, way="attach"):
    import torch
    from torch.distributed.fsdp import fully_shard

    import disttrain
    from disttrain.optim import COSMOS, build_param_groups

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16), torch.nn.Linear(16, 1))
    if way == "fsdp":
        fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard")))
    optimizer = COSMOS(build_param_groups(model), lr=0.02) if way == "cosmos" else torch.optim.AdamW(model.parameters(), lr=0.01)
    if way != "fsdp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    if way == "hook":
        model.register_comm_hook(disttrain.CommHookState(model, strategy), disttrain.comm_hook)
    else:
        exchange = disttrain.attach(model, optimizer, strategy, steps=STEPS)
    inputs = torch.randn(2, 64, 16)[torch.distributed.get_rank()]
    losses = []
    for _ in range(STEPS):
        loss = (model(inputs) - inputs[:, :1]).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    if way != "hook":
        exchange.load_state_dict(exchange.state_dict())
        exchange.finish()
    return losses[-1] / losses[0]


def loaded():
    return sorted(name.removeprefix("disttrain.") for name in sys.modules if name.startswith("disttrain."))


def main(rank, *absent):
    sys.modules.update(dict.fromkeys(absent))
    import torch

    import disttrain

    torch.distributed.init_process_group("gloo", init_method=f"file://{Path.cwd()}/store", rank=int(rank), world_size=2)
    ratios = {"quantized": loss_ratio("quantized")}
    report = {"package": disttrain.__file__, "loss ratios": ratios, "loaded by quantized": loaded()}
    ratios |= {strategy: loss_ratio(strategy) for strategy in ("econtrol", "co2", "gossip", "auto")}
    ratios |= {way: loss_ratio("quantized", way) for way in ("cosmos", "hook", "fsdp")}
    report["loaded"] = loaded()
    try:
        disttrain.attach(None, None, "quantized", bit=2)
    except ValueError as error:
        report["mistake"] = str(error)
    Path(f"report_{rank}.json").write_text(json.dumps(report))
    torch.distributed.barrier()
    os._exit(0)  # gloo sometimes aborts a process while the interpreter exits


if __name__ == "__main__":
    main(*sys.argv[1:])
