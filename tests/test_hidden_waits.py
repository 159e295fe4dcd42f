"""Code that runs in every step reads no tensor on the host, except in the places listed here: on a GPU, each read waits.

This reads the source, so it also sees branches that no test takes. `training/test_host_waits.py` counts waits while steps run,
and so finds those that the source does not show, such as ``float(x)`` and ``if x``.
"""

import ast
from collections import Counter
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "disttrain"
IN_EVERY_STEP = (
    "driver/balance", "compression", "tasks/models", "tasks/objectives", "optim", "strategies", "training/worker",
    "training/builtin_loop", "training/script", "hub/averaging", "routes/shard_exchange",
)  # fmt: skip
WAITING = {"item", "tolist", "cpu", "numpy", "nonzero", "unique", "masked_select", "synchronize"}
ALLOWED = {
    "driver/balance/balancer.py tolist": 1,  # of a tensor on the host, once
    "driver/status.py tolist": 1,  # of a tensor on the host
    "hub/averaging/coordinator_mean.py numpy": 2,  # in a coordinator, on its CPU
    "compression/base.py numpy": 2,  # only for tensors on a CPU
    "compression/contract.py item": 1,  # of a tensor on the CPU, when a run starts
    "compression/checks/inputs.py tolist": 1,  # in a test of a compressor
    "compression/checks/properties.py tolist": 1,  # likewise
    "compression/checks/properties.py numpy": 1,  # likewise
    "routes/shard_exchange/proof.py tolist": 1,  # when a run starts
    "compression/feedback/estimates.py tolist": 1,  # of a tensor on the CPU
    "compression/feedback/states.py cpu": 1,  # once, after a checkpoint in another layout
    "compression/means/moving_states.py cpu": 1,  # likewise
    "compression/means/grouped_mean.py cpu": 1,  # for a checkpoint
    "compression/feedback/server_errors.py cpu": 1,  # for a checkpoint
    "compression/vector_passes.py numpy": 10,  # only for tensors on a CPU
    "compression/quantize.py nonzero": 1,  # only for tensors on a CPU
    "compression/power_sgd.py tolist": 1,  # whether a worker has announced entries that are zero
    "compression/row_column/start_check.py tolist": 1,  # when a run starts
    "compression/exact/backends.py cpu": 1,  # when a run starts
    "compression/sparse.py nonzero": 1,  # only for rand_k of long vectors
    "tasks/objectives/logits.py nonzero": 1,  # once a pass, with a large vocabulary: it saves the logits of unscored tokens
    "optim/owned_state.py cpu": 1,  # with optimizer.sharding, for a Trainer's checkpoint or after a drift
    "optim/probing.py cpu": 1,  # once, on a tiny copy of the optimizer
    "optim/soap.py cpu": 1,  # only after eigh has failed in float32
    "strategies/auto/chooser.py tolist": 4,  # of tensors on the host, but for a hash of the weights once in 8 steps of gradients
    "strategies/auto/estimates.py tolist": 4,  # of tensors on the host
    "strategies/auto/estimates.py unique": 1,  # of a tensor on the host
    "strategies/auto/experience.py tolist": 2,  # of tensors on the host
    "strategies/auto/measuring.py tolist": 2,  # of a tensor on the host, and in a probe of the link
    "routes/shard_exchange/weights.py cpu": 1,  # once in a pass: the sizes of the weights' messages
    "routes/shard_exchange/weights.py tolist": 2,  # of tensors on the host
    "routes/shard_exchange/hosts.py tolist": 1,  # of a tensor on the host
    "routes/shard_exchange/exchange.py tolist": 1,  # likewise
    "strategies/local_updates/engine.py cpu": 1,  # for an evaluation or a checkpoint, if the anchor has another dtype
    "strategies/thin_link/overshoot.py tolist": 1,  # of a sample, when a mean lands
    "strategies/local_updates/timetable.py tolist": 1,  # of a tensor on the host
    "strategies/local_updates/period_fitting.py tolist": 2,  # of tensors on the host
    "strategies/gossip/communication.py cpu": 1,  # a trigger decides on the host whether to send
    "worlds/peers.py tolist": 2,  # of a topology, which is on the host
    "strategies/one_byte.py cpu": 1,  # the step's one wait
    "strategies/one_byte.py tolist": 1,  # of a tensor on the host
    "training/script/batches.py tolist": 1,  # of indices on the host
    "training/script/run.py tolist": 1,  # only if the script asks for a mean or a validation
    "training/worker/session.py item": 1,  # only for a loss on a CPU
    "training/script/sharded_batches.py tolist": 1,  # of indices on the host
    "training/builtin_loop/sharded_compute.py tolist": 1,  # in a validation
    "training/worker/sharded_process.py item": 1,  # of a step's loss, which the processes add up on the host
    "training/worker/sharded_process.py tolist": 2,  # of tensors on the host
    "training/builtin_loop/validation.py tolist": 3,  # after a validation
}


def test_steps_read_tensors_on_the_host_only_where_they_must():
    found = Counter(
        f"{path.relative_to(PACKAGE)} {node.attr}"
        for path in [
            PACKAGE / "driver/status.py",
            *(PACKAGE / "worlds" / name for name in ("bounded_mean.py", "peers.py", "staged_mean.py")),
            *(each for folder in IN_EVERY_STEP for each in (PACKAGE / folder).rglob("*.py")),
        ]
        if path.parent.name != "topology"  # a graph's weights are on the host
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and node.attr in WAITING and ast.unparse(node.value) != "np"
    )
    assert found == ALLOWED
