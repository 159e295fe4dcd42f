"""The guest of ``disttrain profile``: times a program's steps under each exchange, and then ends the program.

The exchanges take several short turns, so that a change in the machine's load meets them all. All processes switch after the
same number of backward passes. They cannot count the optimizer's steps for that, because a GradScaler skips some.
``programs/profiling/`` draws the conclusions.
"""

import gc
import json
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.autograd import Variable
from torch.compiler import disable as uncompiled
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data.dataloader import _BaseDataLoaderIter

from disttrain.compression.exact.sizes import USUAL_RATES, bits_at
from disttrain.core.cuda_graphs import refuse_a_captured_pass
from disttrain.core.disk import write_atomically
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.log import WithoutRepeats, logger
from disttrain.core.parameters import exchange_device
from disttrain.core.wrapping import UncopiedHook, wrap
from disttrain.optim import OptimizerConfig
from disttrain.programs.unedited.ending import FINISHED, NO_EXCHANGE, end_trial
from disttrain.programs.unedited.other_optimizer import OtherOptimizer
from disttrain.programs.unedited.setting import setting_of
from disttrain.programs.unedited.step_clock import StepClock
from disttrain.programs.unedited.trial_steps import OptimizerSteps
from disttrain.programs.unedited.watch import CALLS_US_ITSELF, Guest, LatestScale, is_a_training_pass
from disttrain.routes.base import RouteSetup
from disttrain.routes.ddp import own_hook_of
from disttrain.routes.ddp.own_hooks import OwnHook, only_averages
from disttrain.routes.deepspeed.route import attached_engine_of
from disttrain.routes.deepspeed.support import trains
from disttrain.routes.switching import Switchable, SwitchableDDP, SwitchableFSDP, SwitchableZeRO
from disttrain.strategies import DDPCastConfig, QuantizedConfig
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.introduction import introduce
from disttrain.worlds.process.memory import peak_since_reset, reset_peak_memory
from disttrain.worlds.process.rendezvous import prepare_gloo

STRATEGIES: dict[str, InGroupsConfig] = {
    "4 bits": QuantizedConfig(bits=4),
    "16 bits": DDPCastConfig(),
    "2 bits": QuantizedConfig(bits=2),
}
"""They follow the program's ``own`` exchange and ``none``. The most telling come first, because the program may end."""
FIRST_STEPS = 3
"""Steps in which torch and the program set themselves up."""
MOST_FIRST_PASSES = 100
"""If no optimizer of torch has made its first steps after so many passes, every pass counts as a step."""
ALL_STEPS = 60
STEPS_IN_A_TURN = 4
"""In the first of them, an exchange allocates and compiles."""


class ProgramTrial(Guest):
    """Writes its results into the file ``results`` after each turn, and its reason to end into the file ``ended``.

    An ``optimizer`` works inside the program's AdamW in all turns.
    """

    def __init__(self, results: Path, ended: Path, optimizer: OptimizerConfig | None = None) -> None:
        self._results_file = results
        self._ended_file = ended
        self._models: dict[nn.Module, Switchable] = {}
        self._frozen_engines: list[Any] = []
        self._first: Switchable | None = None  # the model whose passes are counted
        self._clock: StepClock | None = None
        self._world: TorchWorld | None = None
        self._results: dict[str, Any] = {"turns": []}
        self._present = ""  # the name of the exchange; empty in the first steps
        self._turn = ExitStack()  # closing it brings the program's own exchange back
        self._passes = 0
        self._passes_in_a_step = 0
        self._passes_agreed_on = 0
        self._stepped_after: list[int] = []  # the numbers of passes after which an optimizer has stepped
        self._is_ending_a_pass = False
        self._loss_scale = LatestScale()
        # Its hooks must come before those below, so that its work belongs to the optimizer's step.
        setup = RouteSetup(QuantizedConfig())
        self._other = None if optimizer is None else OtherOptimizer(optimizer, setup, lambda: False, ExitStack())
        self._optimizers = OptimizerSteps(self._after_the_optimizer, partial(end_trial, ended, NO_EXCHANGE))
        if optimizer is not None and self._other is not None:
            self._other.timing = self._optimizers.in_the_swap
            self._results["optimizer"] = optimizer.name
            self.task += f" optimizer.name={optimizer.name}"

    @property
    def has_trained(self) -> bool:
        return self._first is not None

    def parameters(self) -> list[nn.Parameter]:
        return [each for model in self._models.values() for each in model.trained]

    # --- the program's models ----------------------------------------------------------------------------------------

    def meet(self, ddp: DistributedDataParallel) -> None:
        self._add(SwitchableDDP(ddp, self._on_exchange))
        if self._other is not None:
            self._other.meet(ddp)

    def meet_sharded(self, module: nn.Module) -> None:
        if self._other is not None:
            self._other.meet(module)

    def serve_whole(self, ddp: DistributedDataParallel, own: OwnHook | None) -> OwnHook:
        model = self._models[ddp]
        assert isinstance(model, SwitchableDDP)
        if own_hook_of(ddp) or (own is not None and not only_averages(own)):
            raise UserError("the program gives its DDP a communication hook that a trial cannot switch off: remove it")
        if own is not None:
            model.hook = own
            self._results["own_hook"] = own.call.__name__
        return OwnHook(None, model.reduce)

    def serve_sharded(self, module: nn.Module) -> None:
        self._add(SwitchableFSDP(module, self._on_exchange))

    def serve_engine(self, engine: Any) -> None:
        if self._other is not None:
            self._other.meet_an_engine(engine)
        if not trains(engine):
            self._frozen_engines.append(engine)
            return
        self._add(SwitchableZeRO(engine, self._frozen_engines, self._after_an_engines_pass))
        wrap(engine, "step", partial(self._optimizers.step_of_deepspeed, engine))
        engine.module.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_an_engines_pass)), prepend=True)

    def _before_an_engines_pass(self, module: nn.Module, _: Any) -> None:
        if not is_a_training_pass():
            return
        with ending_with_the_message():
            if self._present not in STRATEGIES and attached_engine_of(module) is not None:
                raise UserError(CALLS_US_ITSELF)
            self.before_pass(module)

    def _add(self, model: Switchable) -> None:
        if dist.get_world_size() == 1:
            raise UserError("the program trains in one process, so it uses no network: start it as you do on several GPUs")
        self._models[model.module] = model
        self._write()

    @ending_with_the_message()
    def before_pass(self, model: nn.Module) -> None:
        refuse_a_captured_pass()
        if self._clock is None:
            self._start_the_clock(next(model.parameters()).device)
        assert self._clock is not None
        self._clock.before_forward()
        if not self._present and self._passes > self._passes_agreed_on:
            self._begin_if_all_are_ready()
        elif self._present and self._clock.num_steps >= STEPS_IN_A_TURN:
            self._note_the_times()
            self._switch()

    # --- counting and timing steps -----------------------------------------------------------------------------------

    def _start_the_clock(self, device: torch.device) -> None:
        clock = StepClock(device)
        self._clock = clock
        self._optimizers.clock = clock
        original = _BaseDataLoaderIter.__next__
        process = os.getpid()

        @wraps(original)
        def next_batch(loader: Any) -> Any:
            if os.getpid() != process:  # a loader's own worker must not touch the GPU
                return original(loader)
            with clock.loading():
                return original(loader)

        _BaseDataLoaderIter.__next__ = next_batch  # type: ignore[method-assign,assignment]

    def _after_the_optimizer(self) -> None:
        if self._passes and self._passes not in self._stepped_after[-1:]:
            self._stepped_after.append(self._passes)

    def _on_exchange(self, model: Switchable) -> None:
        assert self._clock is not None
        self._clock.in_backward()
        self._first = self._first or model
        is_in_backward = torch._C._current_graph_task_id() >= 0  # a worker in join() exchanges zeros outside it
        if model is self._first and is_in_backward and not self._is_ending_a_pass:
            self._is_ending_a_pass = True
            queue: Callable[..., None] = Variable._execution_engine.queue_callback
            queue(lambda: queue(self._end_the_pass))  # after the callbacks in which the pass waits for its exchange

    def _after_an_engines_pass(self, model: Switchable) -> None:
        if self._clock is None:  # the program has called only parts of its model
            return
        self._clock.in_backward()
        self._first = self._first or model
        if model is self._first:
            self._end_the_pass()

    def _end_the_pass(self) -> None:
        assert self._clock is not None
        self._is_ending_a_pass = False
        self._passes += 1
        self._optimizers.note_an_exchange()
        if self._present and self._passes % self._passes_in_a_step == 0:
            self._clock.end_step()

    # --- the exchanges, turn after turn ------------------------------------------------------------------------------

    def _begin_if_all_are_ready(self) -> None:
        """Waits for the first steps, which show how many passes a step has."""
        assert self._first is not None
        self._passes_agreed_on = self._passes
        if self._world is None:
            prepare_gloo()
            self._world = TorchWorld(device=exchange_device(self._first.device))
            introduce(self._world)
        own = 1 if self._passes >= MOST_FIRST_PASSES else 0
        if len(self._stepped_after) >= FIRST_STEPS:
            own = self._stepped_after[-1] - self._stepped_after[-2]
        self._passes_in_a_step = self._world.exchange_metadata({"passes": own})[0]["passes"]
        if self._passes_in_a_step:
            whole_passes = min(1, self._first.num_exchanges / self._passes)  # a loss in chunks has a pass for the head alone
            self._results["passes_in_a_step"] = max(1, round(whole_passes * self._passes_in_a_step))
            self._results["setting"] = setting_of(self._world, self._trained_models())
            if os.environ.get("LOCAL_RANK", "0") == "0":
                logger.info("timing %d steps, in which %d exchanges take turns", ALL_STEPS, len(self._names()))
            logger.addFilter(WithoutRepeats())  # each turn builds its exchange anew, which would give its notes again
            self._switch()

    def _trained_models(self) -> list[Switchable]:
        return [each for each in self._models.values() if each.has_trained]

    def _note_the_times(self) -> None:
        assert self._world is not None
        assert self._clock is not None
        steps = [each._asdict() for each in self._clock.take()]
        own = {"steps": steps, "peak_bytes": peak_since_reset(self._world.device), "sending": sorted(self._optimizers.sending)}
        sends_weights = self._present in STRATEGIES and any(each.sends_weights for each in self._trained_models())
        if sends_weights and (rate := self._optimizers.learning_rate) is not None:
            usual = {f"{each:g}": bits_at(each, torch.bfloat16) for each in USUAL_RATES}
            self._results.setdefault("weights", {"learning_rates": [], "usual_bits": usual})["learning_rates"].append(rate)
        self._results["turns"].append({"exchange": self._present, "workers": self._world.exchange_metadata(own)})
        self._write()

    def _switch(self) -> None:
        assert self._world is not None
        num_turns = len(self._results["turns"])
        names = self._names()
        if num_turns * STEPS_IN_A_TURN >= ALL_STEPS:
            end_trial(self._ended_file, FINISHED)
        self._present = names[num_turns % len(names)]
        self._turn.close()
        self._optimizers.restart_sharded_matrices()
        gc.collect()
        try:
            for model in self._trained_models():
                self._begin_the_turn(model)
        except UserError as error:  # all processes have raised it
            self._results["refusal"] = str(error)
            self._turn.close()
            self._present = "own"
        reset_peak_memory(self._world.device)

    def _begin_the_turn(self, model: Switchable) -> None:
        assert self._clock is not None
        if self._present == "none":
            model.exchange_untimed(self._clock.paused, self._turn)
        elif self._present != "own":
            model.exchange_by(STRATEGIES[self._present], self._loss_scale, self._turn)

    def _names(self) -> list[str]:
        if "refusal" in self._results or not self._results["setting"]["takes_strategies"]:
            return ["own", "none"]
        return ["own", "none", *STRATEGIES]

    def _write(self) -> None:
        with suppress(FileNotFoundError):  # this process runs unguarded on another host
            write_atomically(self._results_file, json.dumps(self._results))
