"""A small model under DeepSpeed's ZeRO, and a loop with the habits that real ones have."""

import logging
import os
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist

import disttrain
from disttrain.core.log import logger
from disttrain.routes.deepspeed import flat_gradients, stage3_weights
from tests.routes.deepspeed.with_deepspeed.on_cpus import deepspeed
from tests.routes.full_shard.loops import INPUTS, Model, on_hosts_of, small_messages

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


class ZeroHabits(NamedTuple):
    stage: int = 3
    precision: str = "bf16"
    width: int = 49
    """48 divides among 2, 3, 4 and 6 processes, and 49 among none."""
    passes: int = 1
    unused: str = ""
    frozen: bool = False
    evaluates: bool = False
    writes: str = ""
    recomputes: bool | None = None
    zero: tuple = ()
    """Pairs for ``zero_optimization``."""
    others: tuple = ()
    """Pairs for the rest of DeepSpeed's config."""


OFFLOAD = ("offload_optimizer", {"device": "cpu"})
IN_FLOAT32 = ("data_types", {"grad_accum_dtype": "fp32"})


def connect(per_host):
    on_hosts_of(per_host)
    os.environ["LOCAL_SIZE"] = str(per_host)
    deepspeed.init_distributed("gloo")


@contextmanager
def small_blocks():
    """Lets a small model have several blocks, buckets and messages."""
    with (
        small_messages(),
        patch.object(stage3_weights, "MOST_ENTRIES", 5000),
        patch.object(stage3_weights, "GATHERED_ENTRIES", 5000),
        patch.object(flat_gradients, "BUCKET_ENTRIES", 5000),
    ):
        yield


@contextmanager
def logged():
    """Yields a list that gets disttrain's messages."""
    messages = []
    handler = logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    logger.addHandler(handler)
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


def config_of(habits):
    zero = {
        "stage": habits.stage,
        "reduce_bucket_size": 3 * habits.width**2,
        "stage3_param_persistence_threshold": 2 * habits.width,
        "stage3_prefetch_bucket_size": 2 * habits.width**2,
        "stage3_max_reuse_distance": 3 * habits.width**2,
        "stage3_gather_16bit_weights_on_model_save": True,
    }
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": habits.passes,
        "gradient_clipping": 2.0,
        "zero_optimization": zero | dict(habits.zero),
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "bf16": {"enabled": habits.precision == "bf16"},
        "fp16": {"enabled": habits.precision == "fp16", "initial_scale_power": 8, "hysteresis": 1},
    }
    return config | dict(habits.others)


def model_of(habits, seed=0):
    torch.manual_seed(seed)
    model = Model(habits.width)
    if habits.frozen:
        model.blocks[0].requires_grad_(False)
        model.blocks[1].experts[0].requires_grad_(False)
    return model


def engine_of(habits, model=None, trains=True, optimizer=None):
    """The optimizer has two groups, as a Trainer's has."""
    model = model or model_of(habits)
    trained = [each for each in model.parameters() if each.requires_grad]
    matrices = [each for each in trained if len(getattr(each, "ds_shape", each.shape)) > 1]
    groups = [{"params": matrices}, {"params": [each for each in trained if each not in set(matrices)]}]
    build = optimizer or (lambda groups: torch.optim.SGD(groups, lr=0.02, momentum=0.5))
    return deepspeed.initialize(model=model, optimizer=build(groups) if trains else None, config=config_of(habits))[0]


class ZeroLoop:
    """Without ``settings``, DeepSpeed alone trains."""

    def __init__(self, settings, habits, **options):
        self.habits = habits
        self.engine = engine_of(habits, **options)
        self.model = self.engine.module
        self.seen = []
        self.undo = ExitStack()
        if settings is not None:
            self.handle = disttrain.attach(self.engine, **settings)
            self.undo.callback(self.handle.finish)

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        if kind is None:
            self.undo.close()

    def loss(self, seed, rank=None, **options):
        generator = torch.Generator().manual_seed(100 * seed + (dist.get_rank() if rank is None else rank))
        inputs = torch.randn(8, INPUTS, generator=generator)
        recomputes = self.habits.recomputes if torch.is_grad_enabled() else None
        outputs = self.engine(inputs.to(DTYPES[self.habits.precision]), recomputes=recomputes, **options)
        return (outputs.float() - inputs[:, :3].sum(1, keepdim=True).sin()).square().mean()

    def a_pass(self, step, number):
        leaves_out = {"": False, "always": True, "in some steps": step % 2, "in some passes": (step + number) % 2}
        options = {"experts": (1,)} if leaves_out[self.habits.unused] else {}
        self.engine.backward(self.loss(self.habits.passes * step + number, **options))

    def step(self, step):
        for number in range(self.habits.passes):
            self.a_pass(step, number)
            self.engine.step()
        self.seen.append(float(self.engine.get_global_grad_norm()))
        self.write()
        if self.habits.evaluates and step % 2:
            self.seen.append(self.evaluate())

    def train(self, steps, first=0):
        for step in range(first, first + steps):
            self.step(step)
        return self

    @torch.no_grad()
    def evaluate(self):
        """Returns a loss on the same inputs in all processes."""
        return float(self.loss(99, rank=0))

    @torch.no_grad()
    def write(self):
        weight = self.model.blocks[0].experts[1].weight
        if self.habits.writes == "gathered":
            with deepspeed.zero.GatheredParameters([weight], modifier_rank=0):
                weight.clamp_(-0.05, 0.05)
        elif self.habits.writes == "one process" and dist.get_rank() == 1:
            getattr(weight, "ds_tensor", weight).data.mul_(0.5)

    def check_every_module(self):
        """From now on, each layer must compute with bitwise the weights that its owners have. Returns a list of the checks."""
        checked = []

        def check(layer, *_):
            for parameter in layer.parameters():
                shards = parameter.ds_tensor.new_empty(dist.get_world_size() * len(parameter.ds_tensor))
                deepspeed.comm.allgather_fn(shards, parameter.ds_tensor.detach())
                assert torch.equal(parameter.flatten(), shards[: parameter.ds_numel])
                checked.append(layer)

        for layer in self.model.modules():
            if isinstance(layer, torch.nn.Linear | torch.nn.LayerNorm):
                self.undo.enter_context(layer.register_forward_pre_hook(check))
        return checked

    def masters(self):
        """The optimizer's float32 weights, by name."""
        trained = {name: each for name, each in self.model.named_parameters() if each.requires_grad}
        return {name: deepspeed.utils.safe_get_full_fp32_param(each).clone() for name, each in trained.items()}

    def flat_masters(self):
        return torch.cat([each.flatten() for each in self.masters().values()])

    def are_exact(self, weights):
        """Returns whether a state dict has the master weights, rounded."""
        return all(torch.equal(weights[name], each.to(weights[name].dtype)) for name, each in self.masters().items())
