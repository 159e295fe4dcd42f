"""The callback that runs a strategy inside the Trainer of transformers, and inside all of TRL's.

A callback receives an event for every step. But there is none for DDP, for an exception, for the checkpoint that is resumed, or
for one that is saved on SIGTERM. So a few of the trainer's methods are also wrapped while it trains.
"""

import math
import secrets
from collections.abc import Callable, Sized
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.utils.data import IterableDataset
from transformers import TrainerCallback

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.random import seed_of
from disttrain.core.wrapping import replaced, wrap, wrapped
from disttrain.driver.model_function import tokenizer_metadata
from disttrain.integrations.attach import begin
from disttrain.integrations.beginning import connect
from disttrain.integrations.first_broadcast import without_broadcast
from disttrain.integrations.handle import Handle
from disttrain.integrations.meshes import refuse_several_models
from disttrain.integrations.request import Request
from disttrain.integrations.unwrapping import SHARDED
from disttrain.optim import MatrixOptimizer, OptimizerConfig
from disttrain.programs.trainers import worker_files
from disttrain.programs.trainers.hosted import HostedTraining, as_begun, enter_as_site, membership_of
from disttrain.programs.trainers.sharded_trainers import sharding_inside_hosts, why_inside_hosts
from disttrain.programs.trainers.site_seeds import vary_sample_order
from disttrain.programs.trainers.transformers_trainer.gathering import gather_in_a_step
from disttrain.programs.trainers.transformers_trainer.skips import TrainerSkips
from disttrain.programs.trainers.transformers_trainer.swapping import OptimizerSwap
from disttrain.programs.trainers.transformers_trainer.validation import TrainerValidation
from disttrain.programs.trainers.worker_files import Saved
from disttrain.strategies import DDPConfig
from disttrain.worlds.process.differences import refuse_differences
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import World

if TYPE_CHECKING:
    from disttrain.elastic_runs.sites.site import AttachedSite

DEFAULT_TIMEOUT_SECONDS = 1800
RECORDED = {"loss": "loss", "grad_norm": "gradient_norm", "learning_rate": "learning_rate"}
"""Maps names in the trainer's logs to those in ``metrics.jsonl``."""
NOT_RECORDED = ("_runtime", "_per_second", "_time", "_num_tokens")
"""Endings of an evaluation's numbers that say nothing about the model."""
SYNC_ARGUMENTS = ("logging_strategy", "logging_steps", "eval_strategy", "eval_steps", "save_strategy", "save_steps")
"""The training arguments that decide when the workers wait for each other, and so must be equal on all."""
REPORTED_ARGUMENTS = ("learning_rate", "per_device_train_batch_size", "gradient_accumulation_steps", "seed")


class TrainerHooks(TrainerCallback):  # type: ignore[misc]
    """The callback, and the wrappers of the trainer's methods. Each wrapper gets the original method as its first argument.

    The trainer calls them in every process, from the thread that runs ``train()``. Many exchange with other workers, so all
    processes must reach them in the same order.
    """

    _training: HostedTraining
    _skips: TrainerSkips

    def __init__(self, trainer: Any, swap: OptimizerSwap | None, request: Request) -> None:
        self._request = request
        self._site: AttachedSite | None = None
        self._validation: TrainerValidation | None = None
        self.handle = Handle(enter=lambda: membership_of(self._entered()))
        self._data_seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
        self._trainer = trainer
        self._swap = swap
        self._checkpoint: str | None = None
        self._trial: Any = None
        self._undo = ExitStack()
        self._between_steps = False
        self._evaluates = False

    # --- a start and its end ---------------------------------------------------------------------------------------------

    def run_loop(self, loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Runs one attempt of ``train()``; ``auto_find_batch_size`` may make several. The model is final by now."""
        trainer = self._trainer
        if self not in trainer.callback_handler.callbacks:
            return loop(*args, **kwargs)
        self._checkpoint = kwargs.get("resume_from_checkpoint")
        self._trial = kwargs.get("trial")
        if self._request.to_resume_auto is not None and not trainer.is_fsdp_enabled:  # the strategy decides how data are loaded
            saved = worker_files.read(self._file(Path(self._checkpoint)), None) if self._checkpoint else Saved()
            self._request = as_begun(self._request, saved, connect(trainer.model))
        building = nullcontext() if self._swap is None else self._swap.for_training(self._checkpoint)
        vars(trainer.model).pop("_is_accelerate_prepared", None)  # an earlier evaluate() would keep it out of DDP
        try:
            self._seed_this_site()
            with (
                without_broadcast(trainer.accelerator),
                building,
                self._sharding(),
                wrapped(trainer, "get_train_dataloader", self._get_loader),
                wrapped(trainer, "_load_optimizer_and_scheduler", self._load_optimizer),
            ):
                return loop(*args, **kwargs)
        finally:
            self._close()
            if self._site is not None:
                self._site.leave()
                self._site = None

    def _sharding(self) -> AbstractContextManager[None]:
        """Returns the context in which the trainer shards its model. Its mesh stays, unless each host needs a model."""
        trainer, request = self._trainer, self._request
        if not _exchanges_between_shards(trainer, request) or fsdp_modules_of(trainer.model):
            return nullcontext()
        reason = why_inside_hosts(request.strategy, self._file(Path(self._checkpoint)) if self._checkpoint else None)
        return sharding_inside_hosts(trainer.accelerator, request.strategy, reason) if reason else nullcontext()

    def _entered(self) -> "AttachedSite | None":
        """Returns this site of an elastic run, and enters the run at the first call, which may come before training."""
        if self._request.line is not None and self._site is None:
            self._site = enter_as_site(self._request)
        return self._site

    def _seed_this_site(self) -> None:
        """Gives each site of an elastic run its own seed for shuffling. It must run before the data are loaded."""
        if (site := self._entered()) is not None and site.is_newcomer:
            self._trainer.args.data_seed = seed_of(self._data_seed, site.worker)
            self._trainer.accelerator.dataloader_config.data_seed = self._trainer.args.data_seed
            site.reseed()

    def _load_optimizer(self, load: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Lets workers on CPUs resume. transformers 4 would load onto their device, cpu:0, which ``torch.load`` refuses."""
        settings = self._trainer.args
        on_cpu = settings.device.type == "cpu"
        with replaced(type(settings), "device", torch.device("cpu")) if on_cpu else nullcontext():
            load(*args, **kwargs)

    def _get_loader(self, get_loader: Callable[[], Any]) -> Any:
        if self._site is None:
            return self._loader_without_dispatch(get_loader)
        args = self._trainer.args
        with replaced(args, "seed", seed_of(args.seed, self._site.worker)):  # some of TRL's samplers read this one
            loader = self._loader_without_dispatch(get_loader)
        vary_sample_order(loader, self._site.worker, self._site.has_a_part)
        return loader

    def _loader_without_dispatch(self, get_loader: Callable[[], Any]) -> Any:
        """Lets every worker read a stream itself. Otherwise worker 0 sends every batch, and all wait for it in every step."""
        trainer = self._trainer
        loading = trainer.accelerator.dataloader_config
        dispatches = loading.dispatch_batches
        if dispatches is None:
            dispatches = isinstance(trainer.train_dataset, IterableDataset)
        if not dispatches or trainer.args.world_size == 1 or self._request.strategy.build().replicated:
            return get_loader()
        if loading.dispatch_batches:
            _notify(trainer, logger.warning, "with dispatch_batches=True, the workers wait for worker 0 in every step: remove it")
            return get_loader()
        _notify(trainer, logger.info, "every worker reads the stream itself (dispatch_batches=False), so that nobody waits for "
                                      "worker 0. It must have the same order on every host")  # fmt: skip
        with replaced(loading, "dispatch_batches", False):
            return get_loader()

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._undo.close()
        trainer = self._trainer
        output = Path(trainer._get_output_dir(self._trial))
        if args.device.type == "cpu" and args.world_size > 1 and args.ddp_timeout != DEFAULT_TIMEOUT_SECONDS:
            set_timeout = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout  # its earlier name
            set_timeout(timedelta(seconds=args.ddp_timeout))  # transformers passes it on for GPUs only
        world = connect(trainer.model_wrapped)
        resumed = Path(self._checkpoint or output / f"checkpoint-{state.global_step}")
        saved = worker_files.read(self._file(resumed), state.global_step) if state.global_step else Saved()
        saved = worker_files.agree(saved, state.global_step, world)
        arguments = {name: getattr(args, name) for name in SYNC_ARGUMENTS}
        refuse_differences(world, "arguments", arguments, "Workers log, evaluate and save together: give every host the same")
        _save_on_every_host(args, output, world)
        start = begin if self._site is None else self._site.begin
        account = start(trainer.model_wrapped, trainer.optimizer, self._completed(args, state), world)
        account.attached.accumulates = lambda: not trainer.accelerator.sync_gradients
        self._training = self.handle.training = HostedTraining(account, lambda: state.global_step, self._site)
        self._undo.callback(self._training.close)
        self._divide_the_optimizer(account.attached.optimizer, world)
        self._between_steps = False
        self._training.resume(saved, [resumed])
        self._validation = None if self._site is None else TrainerValidation(trainer, self._training, self._site, output)
        self._wrap_methods()
        self._skips = TrainerSkips(trainer, self._training)
        if args.should_save:
            self._training.open_records(output, self._request.strategy, _settings(trainer))
        if self._site is not None:
            self._site.schedulers = [trainer.lr_scheduler]
            self._site.start(state.global_step)
            self._follow_the_run(self._site, state, control)

    def _divide_the_optimizer(self, optimizer: Optimizer, world: World) -> None:
        """Follows ``optimizer.sharding``, or says that it would pay. The trainer has loaded the whole state by now."""
        trainer, replicated = self._trainer, self._request.strategy.build().replicated
        if not isinstance(optimizer, MatrixOptimizer) or not (replicated or optimizer.config.sharding):
            return
        if self._site is not None or trainer.is_fsdp_enabled:  # there, begin() has refused the setting
            return
        if replicated:
            refuse_differences(world, "settings", {"optimizer.sharding": optimizer.config.sharding}, "Give every worker the same")
        optimizer.config.share(optimizer, world, replicated)
        if optimizer.sharding is not None and getattr(trainer.args, "enable_jit_checkpoint", False):
            raise UserError("with enable_jit_checkpoint, each worker saves when it gets a signal, and under optimizer.sharding a "
                            "host's workers must save together: remove one of them")  # fmt: skip
        if text := optimizer.sharding.description if optimizer.sharding else optimizer.advice_on_sharding(world):
            _notify(trainer, logger.info, text)

    def _completed(self, args: Any, state: Any) -> Request:
        """Returns the arguments of ``attach``, completed by what the trainer knows."""
        trainer, request = self._trainer, self._request
        processes = 1 if self._site is None else args.world_size
        has_own_data = self._site is not None and isinstance(trainer.train_dataset, Sized)
        return replace(
            request,
            samples=request.samples or (len(trainer.train_dataset) or None if has_own_data else None),
            tokenizer=request.tokenizer or tokenizer_metadata(trainer.processing_class),
            steps=state.max_steps,
            seed=request.seed or args.seed,
            scaler=trainer.accelerator.scaler,
            batch_size=request.batch_size or processes * trainer._train_batch_size * args.gradient_accumulation_steps,
            is_a_known_loop=True,
            hands_over_clipping=self._site is None,
            collects_optimizer_state=True,
            loop_weighs_gradients=_counts_all_tokens(trainer),
        )

    def _follow_the_run(self, site: "AttachedSite", state: Any, control: Any) -> None:
        """Advances ``global_step`` by the steps that the run has made without this site, and stops the trainer with the run."""
        jump = site.take_jump()
        state.global_step += jump
        self._trainer._globalstep_last_logged += jump  # it divides the sum of the losses by the steps since
        if site.should_stop:
            control.should_training_stop = True
            control.should_save |= not site.has_the_result or self._trainer.args.save_strategy == "steps"
            if site.was_stopped and self._trainer.args.save_strategy == "best":
                control.should_evaluate = False  # or only a new best model would be saved
            control.should_evaluate |= bool(jump) and site.has_the_result and self._trainer.args.eval_strategy == "steps"

    def _wrap_methods(self) -> None:
        trainer, training = self._trainer, self._training
        wrappers: dict[str, Callable[..., Any]] = {
            "log": self._log,
            "evaluate": self._evaluate,
            "predict": self._evaluate,
            "_save_checkpoint": self._save_checkpoint,
            "_load_best_model": self._load_best_model,
        }
        for name, wrapper in wrappers.items():
            training.undo.enter_context(wrapped(trainer, name, wrapper))
        if self._site is None:
            training.undo.enter_context(wrapped(trainer.accelerator, "clip_grad_norm_", self._clip))
        # A site's Trainer gathers only among that site's processes, which average their gradients in every step.
        if self._site is None and training.world.size > 1 and not training.attached.strategy.replicated:
            training.undo.enter_context(wrapped(trainer.accelerator, "gather", self._gather))

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._training.finish()
        self._close()
        if self._site is not None:
            self._site.raise_if_cut_off()

    def _load_best_model(self, load: Callable[[], None]) -> None:
        self._training.merge()
        load()

    def _close(self) -> None:
        self._undo.close()
        self._trainer.model_wrapped = self._trainer.model  # the next train() makes a new DDP

    # --- steps -----------------------------------------------------------------------------------------------------------

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._between_steps = False
        self._training.release()
        self._skips.begin_step()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._between_steps = True
        if self._site is not None:
            self._follow_the_run(self._site, state, control)
        if state.global_step >= state.max_steps or (self._site is not None and self._site.has_the_result):
            self._training.merge()  # before the last evaluation and the last checkpoint, which are of the result

    def _clip(self, clip: Callable[..., Any], parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> Any:
        """Leaves clipping to the driver if gradients are exchanged only in the optimizer's step, so that it clips their mean."""
        attached = self._training.attached
        attached.clip_norm = max_norm if attached.averages_gradients_in_step and max_norm < math.inf else None
        return clip(parameters, max_norm if attached.clip_norm is None else math.inf, *args, **kwargs)

    def _gather(self, gather: Callable[[Any], Any], data: Any) -> Any:
        return gather(data) if self._evaluates else gather_in_a_step(self._training, gather, data)

    # --- between steps ---------------------------------------------------------------------------------------------------

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self._training.paused("evaluation", self._between_steps), replaced(self, "_evaluates", True):
            return evaluate(*args, **kwargs)

    def _save_checkpoint(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Saves the common model. Between steps it stays in the module, because callbacks save it too, in ``on_save``."""
        trainer, training = self._trainer, self._training
        folder = Path(trainer._get_output_dir(self._trial)) / f"checkpoint-{training.step}"
        if not trainer.args.save_only_model:
            training.save(self._file(folder))
        with training.paused("checkpoint", self._between_steps), self._whole_optimizer():
            save(*args, **kwargs)
        training.log_checkpoint_lag(folder.name)

    def _whole_optimizer(self) -> AbstractContextManager[None]:
        """Returns a context in which the workers that write the optimizer's state have that of their whole host."""
        optimizer, args = self._training.attached.optimizer, self._trainer.args
        if not isinstance(optimizer, MatrixOptimizer) or optimizer.sharding is None or args.save_only_model:
            return nullcontext()
        return optimizer.with_whole_state(is_wanted=args.should_save)

    def _file(self, checkpoint: Path) -> str:
        return str(checkpoint / f"exchange_{self._trainer.args.process_index}.pt")

    def _log(self, log: Callable[..., None], logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        training = self._training
        if "train_runtime" in logs:  # the last log of a run, which may have stopped early
            training.merge()
            if self._validation is not None:
                self._validation.conclude()
        if training.skipping.skips:
            logs.pop("grad_norm", None)
        elif "grad_norm" in logs and training.attached.averages_gradients_in_step and self._site is None:
            logs["grad_norm"] = training.attached.gradient_norm  # the mean's
        ours = training.logs()
        logs.update(ours)
        log(logs, *args, **kwargs)
        if self._evaluates:  # evaluate() returns this dict, and a search for hyperparameters adds up all that is in it
            for key in ours:
                logs.pop(key, None)
        elif tokens := self._skips.tokens_of_all(logs):
            training.account.clock.tokens = tokens
        if metrics := _metrics(logs):
            training.record(metrics)


def attach(trainer: Any, optimizer: OptimizerConfig | None, request: Request) -> Handle:
    """Adds the callback to a trainer, and replaces its optimizer if another one is given."""
    _check_sharding(trainer, request)
    if trainer.model_wrapped is not trainer.model:
        raise UserError("attach() comes before train()")
    if any(isinstance(each, TrainerHooks) for each in trainer.callback_handler.callbacks):
        raise UserError("this trainer has a strategy already")
    if optimizer is not None and not isinstance(optimizer, OptimizerConfig):
        raise UserError(f"a Trainer takes an optimizer's config, such as MuonConfig(), not {type(optimizer).__name__}")
    exchange = TrainerHooks(trainer, None if optimizer is None else OptimizerSwap(trainer, optimizer), request)
    trainer.add_callback(exchange)
    for name in ("remove_callback", "pop_callback"):  # let these methods accept the handle in place of the callback
        wrap(trainer, name, lambda method, callback: method(exchange if callback is exchange.handle else callback))
    wrap(trainer, "_inner_training_loop", exchange.run_loop)
    wrap(trainer, "_save", partial(_save_model, trainer))
    return exchange.handle


def _exchanges_between_shards(trainer: Any, request: Request) -> bool:
    is_plain = request.line is not None or isinstance(request.strategy, DDPConfig) or trainer.args.world_size == 1
    return bool(trainer.is_fsdp_enabled) and not is_plain


def _check_sharding(trainer: Any, request: Request) -> None:
    plugin = getattr(trainer.accelerator.state, "fsdp_plugin", None)
    has_fsdp2 = getattr(plugin, "fsdp_version", 1) == 2
    if trainer.is_fsdp_enabled and not has_fsdp2:
        raise UserError(SHARDED)
    if _exchanges_between_shards(trainer, request):
        refuse_several_models(request.strategy)
    if trainer.args.fsdp and trainer.args.device.type == "cpu" and not trainer.is_fsdp_enabled:
        _notify(trainer, logger.warning, "Accelerate ignores fsdp on CPUs, so every process has the whole model")
    if has_fsdp2 and "FULL" not in str(getattr(plugin, "state_dict_type", "")):
        _notify(trainer, logger.warning, "with a sharded state_dict_type, the Trainer's save_model() writes nothing: before it, "
                'call trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")')  # fmt: skip


def _counts_all_tokens(trainer: Any) -> bool:
    """Returns whether a trainer divides its loss by the tokens of all workers."""
    return bool(trainer.args.average_tokens_across_devices and (trainer.model_accepts_loss_kwargs or trainer.compute_loss_func))


def _notify(trainer: Any, log: Callable[..., None], text: str) -> None:
    if trainer.is_local_process_zero():
        log("%s", text)


def _metrics(logs: dict[str, Any]) -> dict[str, float]:
    """Returns the numbers of a trainer's log that belong into ``metrics.jsonl``, under their names there."""
    evaluated = [key for key in logs if key.startswith("eval_") and not key.endswith(NOT_RECORDED)]
    names = RECORDED | {key: "validation_" + key.removeprefix("eval_") for key in evaluated}
    return {ours: logs[theirs] for theirs, ours in names.items() if isinstance(logs.get(theirs), int | float)}


def _settings(trainer: Any) -> dict[str, Any]:
    return {
        "model": {"name": getattr(trainer.model, "name_or_path", "") or type(trainer.model).__name__},
        "trainer": {"name": type(trainer).__name__} | {name: getattr(trainer.args, name) for name in REPORTED_ARGUMENTS},
    }


def _save_on_every_host(args: Any, output: Path, world: World) -> None:
    """Switches ``save_on_each_node`` on if every host has a disk of its own. Otherwise only worker 0's could resume."""
    wants = args.local_process_index == 0 and args.save_strategy != "no" and not args.save_on_each_node
    everybody = world.exchange_metadata({"sign": f".host-{secrets.token_hex(4)}" if wants else ""})
    markers = [output / each["sign"] for each in everybody if each["sign"]]
    if len(markers) < 2:
        return
    own = output / everybody[world.rank]["sign"]
    if wants:
        output.mkdir(parents=True, exist_ok=True)
        own.touch()
    world.exchange_metadata({})  # a barrier: all marker files exist from here on
    seen = world.exchange_metadata({"signs": sum(marker.exists() for marker in markers) if wants else 0})
    if wants:
        own.unlink()
    counts = {each["signs"] for each in seen} - {0}
    if counts == {1}:
        args.save_on_each_node = True
        if logs_for_host(world):
            logger.info("the hosts share no output folder, so each saves its own checkpoints (save_on_each_node=True)")
    elif counts != {len(markers)} and logs_for_host(world):
        logger.warning("only some hosts share the output folder, so the others cannot resume: give every host a folder of "
                       "its own, or all hosts the same")  # fmt: skip


def _save_model(trainer: Any, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Writes the weights on every host under ``save_on_each_node``. ``save_pretrained`` itself does so on worker 0 alone."""
    if trainer.args.save_on_each_node and hasattr(trainer.model, "should_save_on_this_rank"):
        with wrapped(trainer.model, "should_save_on_this_rank", lambda _, is_main_process: is_main_process):
            save(*args, **kwargs)
    else:
        save(*args, **kwargs)
