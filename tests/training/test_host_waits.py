"""On a GPU, the host runs ahead of the kernels; here a fake one notes where a step makes it wait."""

import re
from collections import Counter
from threading import Thread
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from disttrain.config import load_config
from disttrain.config.schema import TrainingConfig
from disttrain.driver.attachment import attach
from disttrain.driver.balance.allocation import Allocation, Row
from disttrain.driver.balance.settings import BatchRules
from disttrain.optim import optimizers
from disttrain.strategies import LocalConfig, strategies
from disttrain.tasks.objectives.base import Classification
from disttrain.training.builtin_loop import loop
from disttrain.training.builtin_loop.reading import BatchReader
from disttrain.training.checkpoint.state import OptimizerState
from disttrain.training.worker import handshake
from disttrain.training.worker.session import Session
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.world import LaneThread
from tests.fake_cuda import CudaTensor, FakeCuda
from tests.parity import build_model
from tests.swaps import swap_to
from tests.training.small_run import write_config
from tests.worlds.streams import GPU, simulate_streams

OURS = [name for name in optimizers.names() if name != "import"]


@pytest.fixture
def gpu():
    with FakeCuda() as gpu:
        yield gpu


@pytest.mark.parametrize("name", OURS)
def test_a_step_waits_once(gpu, name):
    module, strategy = build_model().to("cuda"), LocalConfig().build()
    optimizer = optimizers[name]().build(module)
    attached = attach(module, strategy, StackedWorld(1))
    attached.register_optimizer(optimizer, clip_norm=1.0)
    status = attached.status
    status.start_logging(log_every=1000, last_step=1000, step=0)
    for step in range(1, 13):  # soap renews its bases in every tenth update
        for parameter in module.parameters():
            parameter.grad = parameter.detach() + 0.1 if parameter.requires_grad else None
        gpu.waits.clear()
        optimizer.step()
        status.count(torch.ones((), device="cuda").double())
        status.end_step(step)
        status._next = 1000  # the workers exchange facts about once a second, not in these steps
        if step > 2:  # matrix optimizers begin with decompositions that wait
            assert len(gpu.waits) == 1, gpu.waits  # for the norm, which decides about the step
    assert status.own.state() == [11.0, 11]


def test_the_next_samples_are_read_while_the_gpu_computes(gpu):
    world = SimpleNamespace(size=1, rank=0, elastic=False, lacks_founders=False)
    config = SimpleNamespace(training=TrainingConfig(batch_size=4, gradient_accumulation=2))
    read = []

    def batch(indices):
        read.append(indices.tolist())
        return indices, -indices

    order = SimpleNamespace(batch=lambda step, size, ids: torch.arange(size)[None] + 100 * step)
    attached = SimpleNamespace(balancer=SimpleNamespace(table=Allocation(4), row=Row(4), rules=BatchRules()))
    session = SimpleNamespace(device=torch.device("cuda:0"), world=world, config=config, attached=attached)
    reader = BatchReader(session, SimpleNamespace(batch=batch), order, Classification())
    for session.step, number in ((0, 0), (0, 1), (1, 0), (5, 0)):  # after step 1, some were skipped
        passes = reader.passes()
        inputs, targets = reader.take(passes[number].indices)
        assert not gpu.waits
        assert inputs.tolist() == [100 * session.step + 2 * number, 100 * session.step + 2 * number + 1]
        assert torch.equal(targets, -inputs)
        reader.read_ahead(passes[number + 1 :])
        gpu.forget()
    assert read == [[0, 1], [2, 3], [100, 101], [102, 103], [500, 501], [502, 503]]


# --- whole steps of disttrain's own loop -----------------------------------------------------------------------------

STEPS = 8
SMALL = ["model.layers=1", "training.steps=100", "training.validate_every=0", "checkpoint.every=0", "recording.log_every=100"]
ROUNDS = "strategy.period=3"
CASES = [
    ("strategy.name=ddp", "training.gradient_accumulation=2"),
    ("strategy.name=ddp_cast", *swap_to("muon", lr=0.01, momentum=0.9, sharding="float32")),
    ("strategy.name=diloco", ROUNDS, "strategy.group_size=2"),
    ("strategy.name=diloco", ROUNDS, "strategy.compressor.name=int8"),
    ("strategy.name=co2", ROUNDS),
    ("strategy.name=choco",),
    ("strategy.name=dpsgd",),
]
WITHOUT_GRADIENTS = {"one_byte": ("optimizer.momentum=0", "training.clip_norm=null")}
OTHERS = [(f"strategy.name={name}", *([ROUNDS] if "period" in strategies[name].model_fields else []),
           *WITHOUT_GRADIENTS.get(name, ()))
          for name in strategies.names() if name != "auto" and strategies[name].__module__.startswith("disttrain.")]  # fmt: skip
ALLOWED = {
    r"strategies/one_byte.py:\d+ .*\.cpu\(\)": "the other workers get a byte of each step's losses",
    r"driver/stepping.py:\d+ .*return float\(norm ": "a step changes nothing if its gradients are not finite",
    r"strategies/compressed.py:\d+ .*bool\(finite\)": "the same holds for the states of error feedback",
    r"local_updates/engine.py:\d+ .*finite & is_bounded": "once a round: a worker that has diverged ends the run",
    r"gossip/engine.py:\d+ .*_peer_distance.isfinite\(\)": "the same, after an exchange",
    r"driver/status.py:\d+ .*float\(self.total\)": "workers exchange their status about once a second, or in a window",
}
"""The places where a step may wait, each once, and the reason."""


class Bucket:
    """All gradients, as DDP hands them to a communication hook."""

    def __init__(self, parameters):
        self._parameters = parameters
        self._buffer = torch.cat([p.grad.flatten() for p in parameters])

    def buffer(self):
        return self._buffer

    def parameters(self):
        return self._parameters

    def gradients(self):
        parts = self._buffer.split([p.numel() for p in self._parameters])
        return [part.view(p.shape) for part, p in zip(parts, self._parameters, strict=True)]

    def is_last(self):
        return True


class Enough(Exception):
    """Ends the loop."""


def pretend(gpu):
    """Patches what the fake GPU lacks."""
    simulate_streams(at_once=False)
    empty, begin = torch.empty, torch.futures.Future.__init__
    torch.empty = lambda *sizes, pin_memory=False, **options: empty(*sizes, **options)  # there is nothing to pin it for
    torch.futures.Future.__init__ = lambda self, *, devices=None: begin(self)  # nor are there streams in C++
    CudaTensor.record_stream = lambda self, stream: None  # for the allocator
    DistributedDataParallel.forward = lambda self, *inputs: self.module(*inputs)  # it would time the GPU
    LaneThread.run = lambda thread: (gpu.enter_thread(), Thread.run(thread))
    OptimizerState.capture = lambda self: {}  # no checkpoint could hold a fake tensor
    handshake.choose_device = lambda *_: GPU


def backward(session):
    """Makes up gradients, and exchanges them as DDP would."""
    trained = [p for p in session.attached.module.parameters() if p.requires_grad]
    for p in trained:
        p.grad = p.detach() + 0.1
    if session.strategy.gradients_due:
        bucket = Bucket(trained)
        session.attached.route.reduce(None, bucket).wait()
        for p, gradient in zip(trained, bucket.gradients(), strict=True):
            p.grad.copy_(gradient)


def waits_of_steps(config, folder, cases):
    """The places where the host waits in each step, for each case."""
    found = []
    with FakeCuda() as gpu:
        pretend(gpu)
        for number, overrides in enumerate(cases):
            settings = [f"run.directory={folder / str(number)}", *SMALL, *overrides]
            session, steps = Session(load_config(config, settings).config, RankInfo.from_environment(), StopRequest()), []

            def record(*arguments, session=session, steps=steps, **options):
                Session.record(session, *arguments, **options)
                steps.append(list(gpu.waits))
                gpu.forget()
                if len(steps) == STEPS:
                    raise Enough

            session.record, Tensor.backward = record, lambda loss, session=session: backward(session)
            with pytest.raises(Enough):
                loop.fit(session)
            found.append(steps[1:])  # before the first one, the model moves to the GPU
    return found, torch.get_float32_matmul_precision()


@pytest.mark.parametrize("cases", [CASES, pytest.param(OTHERS, marks=pytest.mark.slow)], ids=["some", "every strategy"])
def test_steps_wait_only_where_they_must(launched, tmp_path, cases):
    found, precision = launched(2, waits_of_steps, write_config(tmp_path), tmp_path, cases)[0]
    assert precision == "high"  # TF32
    for case, steps in zip(cases, found, strict=True):
        assert len(steps) == STEPS - 1
        for waits in steps:
            places = Counter(next((place for place in ALLOWED if re.search(place, wait)), wait) for wait in waits)
            assert places.keys() <= ALLOWED.keys(), (case, waits)
            assert max(places.values()) == 1, (case, waits)
