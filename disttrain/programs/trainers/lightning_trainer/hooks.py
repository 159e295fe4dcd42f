"""The callback that runs a strategy inside Lightning's Trainer, of the package ``lightning`` or ``pytorch_lightning``.

A checkpoint has the model that all workers share, and so the one that was validated. Each worker writes a file beside it.
"""

import math
from collections.abc import Callable, Mapping, Sized
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from importlib import import_module
from os.path import basename, dirname, join
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.wrapping import wrapped
from disttrain.driver.model_function import tokenizer_metadata
from disttrain.integrations.attach import begin
from disttrain.integrations.beginning import connect
from disttrain.integrations.handle import Handle
from disttrain.integrations.request import Request
from disttrain.programs.trainers import worker_files
from disttrain.programs.trainers.hosted import HostedTraining, as_begun, enter_as_site, membership_of
from disttrain.programs.trainers.lightning_trainer.averages import Averages
from disttrain.programs.trainers.lightning_trainer.clipping import Clipping, changes_gradients_itself
from disttrain.programs.trainers.lightning_trainer.skips import LightningSkips, batch_size_of
from disttrain.programs.trainers.lightning_trainer.validation import LightningValidation
from disttrain.programs.trainers.site_seeds import vary_sample_order
from disttrain.programs.trainers.worker_files import Saved
from disttrain.recording.run_folder import RunFolder
from disttrain.routes.ddp import IGNORED, without_the_first_broadcast
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.same_start import sync_initial_state

if TYPE_CHECKING:
    from disttrain.elastic_runs.sites.site import AttachedSite


class LightningHooks:
    """The hooks of the callback. :func:`_callback` adds the base class, which must be of the trainer's own package.

    Lightning calls them in every process, from the thread that runs ``fit()``. Many exchange with other workers, so all processes
    must reach them in the same order.
    """

    _training: HostedTraining
    _averages: Averages

    def __init__(self, package: str, request: Request) -> None:
        self.handle = Handle(enter=lambda: membership_of(self._entered()))
        self._package, self._request = package, request
        self._site: AttachedSite | None = None
        self._sites_validation: LightningValidation | None = None
        self._is_one_process = False
        self._loading = ExitStack()
        self._loaded: dict[str, Any] = {}
        self._saving = ""
        self._trains = False
        self._broadcast_buffers = True
        self._in_last_batch = self._has_saved_the_stop = False
        self._logged_step = 0
        self._undo = ExitStack()
        self._validation = ExitStack()
        self._before_testing = ExitStack()

    def __reduce__(self) -> Any:
        """Lets ``ddp_spawn`` pickle the trainer, although this object's class has no name in a module."""
        return _callback, (self._package, self._request)

    # --- nothing is broadcast that the workers have already --------------------------------------------------------------

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._loaded = {}
        self._before_testing.close()
        self._is_one_process = trainer.world_size == 1
        if stage == "fit" and (site := self._entered()) is not None:
            site.reseed()
            self._loading.enter_context(wrapped(trainer._data_connector, "_prepare_dataloader", self._prepare_loader))
        if stage != "fit" and trainer.world_size > 1 and hasattr(trainer.strategy, "_ddp_kwargs"):
            ignored = list(getattr(pl_module, IGNORED, ()))
            self._before_testing.callback(setattr, pl_module, IGNORED, ignored)
            setattr(pl_module, IGNORED, [name for name, _ in (*pl_module.named_parameters(), *pl_module.named_buffers())])

    def _entered(self) -> "AttachedSite | None":
        """Returns this site of an elastic run, and enters the run at the first call after the site's processes are connected."""
        if self._request.line is not None and self._site is None and (self._is_one_process or dist.is_initialized()):
            self._site = enter_as_site(self._request)
        return self._site

    def _prepare_loader(self, prepare: Callable[..., Any], loader: Any, shuffle: bool, mode: Any) -> Any:
        loader = prepare(loader, shuffle=shuffle, mode=mode)
        if mode == "train" and self._site is not None:
            vary_sample_order(loader, self._site.worker, self._site.has_a_part)
        return loader

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if isinstance(trainer.strategy.model, DistributedDataParallel):
            self._broadcast_buffers = trainer.strategy.model.broadcast_buffers
            trainer.strategy.model.broadcast_buffers = False  # the sanity check comes before the strategy begins

    def on_test_start(self, trainer: Any, pl_module: Any) -> None:
        """Replaces Lightning's broadcast before ``validate``, ``test`` and ``predict``: only tensors that differ are sent."""
        self._before_testing.close()
        if trainer.world_size > 1 and hasattr(trainer.strategy, "_ddp_kwargs"):
            sync_initial_state(pl_module, connect(pl_module), getattr(pl_module, IGNORED, ()))

    on_predict_start = on_test_start

    # --- a start and its end ---------------------------------------------------------------------------------------------

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self._close()  # the finders of learning rate and batch size start training several times
        if isinstance(trainer.strategy.model, DistributedDataParallel):
            trainer.strategy.model.broadcast_buffers = self._broadcast_buffers
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        steps = trainer.estimated_stepping_batches
        steps = int(steps) if 0 < steps < float("inf") else None
        if steps is not None and trainer.max_steps > 0:
            steps = min(steps, -(-trainer.max_steps // len(trainer.optimizers)))
        output = trainer.log_dir if trainer.loggers else None  # log_dir broadcasts, so all workers must read it
        world = connect(trainer.strategy.model)
        saved = self._saved(trainer)
        self._request = as_begun(self._request, saved, world)
        saved = worker_files.agree(saved, step_of(trainer), world)
        batch_size = self._request.batch_size or batch_size_of(trainer, 1 if self._site is None else trainer.world_size)
        tokenizer = getattr(pl_module, "tokenizer", None) or getattr(trainer.datamodule, "tokenizer", None)
        hashes = self._request.tokenizer or tokenizer_metadata(tokenizer)
        request = replace(self._request, steps=steps, scaler=scaler, batch_size=batch_size, tokenizer=hashes)
        steps_by_itself = type(pl_module).optimizer_step is not import_module(self._package).LightningModule.optimizer_step
        is_plain = pl_module.automatic_optimization and not changes_gradients_itself(import_module(self._package), trainer)
        request = replace(request, is_a_known_loop=is_plain and not steps_by_itself)
        request = replace(request, hands_over_clipping=is_plain and self._site is None)
        if self._site is not None and isinstance(data := getattr(trainer.train_dataloader, "dataset", None), Sized):
            request = replace(request, samples=request.samples or len(data) or None)
        start = begin if self._site is None else self._site.begin
        account = start(trainer.strategy.model, list(trainer.optimizers), request, world)
        account.attached.accumulates = trainer.fit_loop._should_accumulate
        training = HostedTraining(account, lambda: step_of(trainer), self._site)
        self._training = self.handle.training = training
        self._undo.callback(training.close)
        self._undo.callback(self._validation.close)
        self._undo.enter_context(wrapped(trainer.strategy, "on_exception", self._on_exception))
        self._undo.enter_context(wrapped(trainer.strategy, "remove_checkpoint", self._remove_checkpoint))
        self._undo.enter_context(wrapped(trainer, "save_checkpoint", self._save_checkpoint))
        self._trainer = trainer
        self._trains = True
        self._in_last_batch = self._has_saved_the_stop = False
        self._logged_step = trainer.global_step
        training.resume(saved, _files_of(trainer.ckpt_path))
        self._skips = LightningSkips(trainer, training)
        self._clipping = Clipping(import_module(self._package), trainer, training)
        self._averages = Averages(trainer.callbacks, training)
        if output is not None and "://" not in str(output) and trainer.is_global_zero:
            training.open_records(Path(output), request.strategy, {"model": {"name": type(pl_module).__name__}})
        if self._site is not None:
            self._sites_validation = LightningValidation(self._package, trainer, training, self._site)
            _hand_over_schedulers(self._site, trainer)
            for folder in (getattr(each, "dirpath", None) for each in trainer.checkpoint_callbacks if training.world.is_private):
                if folder and "://" not in str(folder):
                    RunFolder(Path(folder)).make_private()
            self._site.start(step_of(trainer))
            _follow_the_run(self._site, trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._training.merge()
        self._training.merge_statistics(pl_module)  # an average of the weights may have brought its own
        self._log(trainer)
        if self._sites_validation is not None:
            self._sites_validation.conclude()
        self._training.finish()
        self._close()
        if self._site is not None:
            self._site.raise_if_cut_off()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._close()
        self._leave()

    def _leave(self) -> None:
        self._loading.close()
        site, self._site = self._site, None
        if site is not None:
            site.leave()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._before_testing.close()
        if not self._trains:
            self._leave()

    def _on_exception(self, on_exception: Callable[[BaseException], None], exception: BaseException) -> None:
        """Cleans up after an exception. It runs after all callbacks, because one of them may still save a checkpoint."""
        self._close()
        self._leave()
        on_exception(exception)

    def _close(self) -> None:
        self._trains = False
        self._undo.close()

    # --- steps -----------------------------------------------------------------------------------------------------------

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        self._training.attached.update_ddp_sync()  # under manual optimization, Lightning re-enables DDP's sync in every batch
        self._clipping.begin_batch()
        self._skips.begin_batch(batch_idx)
        ends_epoch = trainer.is_last_batch or batch_idx + 1 >= trainer.num_training_batches
        self._in_last_batch = ends_epoch and trainer.current_epoch + 1 == trainer.max_epochs

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if self._site is not None:
            _follow_the_run(self._site, trainer)
            if self._site.was_stopped and not self._has_saved_the_stop:
                self._save_the_stop(trainer)
        self._merge_after_last_step(trainer)
        step, every = trainer.global_step, trainer.log_every_n_steps
        if every and step % every == 0 and step != self._logged_step:
            self._log(trainer)
            self._training.record(_loss(outputs, trainer.accumulate_grad_batches))

    def _merge_after_last_step(self, trainer: Any) -> None:
        """Merges before the last validation and the last checkpoint, so that they are of the result."""
        batches = trainer.fit_loop.epoch_loop.batch_progress.current
        is_last = self._in_last_batch or 0 < trainer.max_steps <= trainer.global_step
        if self._site is not None:
            is_last = self._site.has_the_result
        if is_last and batches.processed == batches.ready:
            self._training.merge()

    def _log(self, trainer: Any) -> None:
        if trainer.is_global_zero and trainer.global_step != self._logged_step and (logs := self._training.logs()):
            for each in trainer.loggers:
                each.log_metrics(logs, step=trainer.global_step - 1)  # Lightning counts the steps before this one
        self._logged_step = trainer.global_step

    # --- validation ------------------------------------------------------------------------------------------------------

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        if self._trains:
            self._averages.make_equal()
            self._validation.enter_context(self._training.paused("evaluation"))
        elif trainer.state.fn == "validate":
            self.on_test_start(trainer, pl_module)

    def on_validation_batch_start(self, trainer: Any, pl_module: Any, batch: Any, *_: Any, **__: Any) -> None:
        if self._trains and self._sites_validation is not None:
            self._sites_validation.count_batch(batch)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        if self._trains:
            self._validation.close()
            metrics = _validation_metrics(trainer.callback_metrics)
            self._training.record(metrics)
            if self._sites_validation is not None:
                self._sites_validation.end_validation(metrics.get("validation_loss"))

    # --- checkpoints -----------------------------------------------------------------------------------------------------

    def _save_checkpoint(
        self, save: Callable[..., None], filepath: Any, weights_only: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        trainer, training = self._trainer, self._training
        with ExitStack() as stack:
            try:
                self._prepare_checkpoint(str(filepath), bool(weights_only), stack)
            except RuntimeError as error:
                if not trainer.interrupted:
                    raise
                logger.warning("%s has worker 0's own model, because the others cannot be reached: %s", filepath, error)
            save(filepath, weights_only, *args, **kwargs)
        training.log_checkpoint_lag(basename(filepath))
        if self._sites_validation is not None:
            self._sites_validation.note_checkpoint(str(filepath))

    def _save_the_stop(self, trainer: Any) -> None:
        """Saves at once after ``disttrain stop``. A checkpoint at the end of ``fit()`` would count the epoch as complete."""
        self._has_saved_the_stop = True
        folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        path = join(folder, f"stopped-step={trainer.global_step}.ckpt")
        trainer.save_checkpoint(path)
        if trainer.is_global_zero:
            logger.info("the run was stopped, and is saved for fit(ckpt_path=%r)", path)

    def _prepare_checkpoint(self, path: str, weights_only: bool, stack: ExitStack) -> None:
        self._merge_after_last_step(self._trainer)
        if not weights_only:
            self._training.save(_file(path, self._trainer))
            self._saving = basename(path)
            stack.callback(setattr, self, "_saving", "")
        stack.enter_context(self._training.paused("checkpoint"))

    def _remove_checkpoint(self, remove: Callable[[Any], None], filepath: Any) -> None:
        remove(filepath)
        worker_files.remove(_file(str(filepath), self._trainer))

    def state_dict(self) -> dict[str, Any]:
        """Returns the checkpoint's name. The workers' files are found by it, also from a link or a copy."""
        return {"saved_as": self._saving} if self._saving else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._loaded = state_dict

    def _saved(self, trainer: Any) -> Saved:
        loaded, self._loaded = self._loaded, {}
        if "saved_as" in loaded:
            path = join(dirname(trainer.ckpt_path or ""), loaded["saved_as"])
            return worker_files.read(_file(path, trainer), step_of(trainer))
        states = loaded.get("workers", [])  # a checkpoint of version 0.1 holds the states of all workers
        return Saved(states[trainer.global_rank]) if trainer.global_rank < len(states) else Saved()


def attach(trainer: Any, optimizer: None, request: Request) -> Handle:
    """Gives a trainer a strategy. Its optimizer comes from the module's ``configure_optimizers``, as always."""
    if optimizer is not None:
        raise UserError("a LightningModule chooses its optimizer: return it from configure_optimizers(), with the present one's "
                        "rate and decay, as by MuonConfig(lr=RATE, adamw_lr=RATE, weight_decay=DECAY, "
                        "adamw_weight_decay=DECAY).build(self)")  # fmt: skip
    if trainer.state.status == "running":
        raise UserError("attach() comes before fit()")
    if any(isinstance(each, LightningHooks) for each in trainer.callbacks):
        raise UserError("this trainer has a strategy already")
    if not dist.is_initialized():
        prepare_gloo()  # for Lightning's own process group, too
    getattr(trainer.strategy, "_ddp_kwargs", {}).update(without_the_first_broadcast())
    legacy = any(kind.__module__.startswith("pytorch_lightning.") for kind in type(trainer).__mro__)
    exchange = _callback("pytorch_lightning" if legacy else "lightning.pytorch", request)
    exchange._is_one_process = trainer.world_size == 1
    trainer.callbacks.append(exchange)
    return exchange.handle


def _hand_over_schedulers(site: "AttachedSite", trainer: Any) -> None:
    """Lets the site advance the trainer's schedulers. One that steps by epochs has to wait if their length is unknown."""
    steps = {"step": 1}
    if 0 < trainer.num_training_batches < math.inf:
        steps["epoch"] = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    known = [each for each in trainer.lr_scheduler_configs if each.interval in steps]
    site.schedulers = [each.scheduler for each in known]
    site.steps_each = {place: each.frequency * steps[each.interval] for place, each in enumerate(known)}


def _follow_the_run(site: "AttachedSite", trainer: Any) -> None:
    """Advances the trainer's counter by the steps that the run has made without this site, and stops the trainer with the run."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        steps = loop.automatic_optimization.optim_progress.optimizer.step.total
    else:
        steps = loop.manual_optimization.optim_step_progress.total
    jump = site.take_jump() * len(trainer.optimizers)
    steps.ready += jump
    steps.completed += jump
    trainer.should_stop |= site.should_stop


def step_of(trainer: Any) -> int:
    """Returns the steps so far. Lightning counts those of each optimizer."""
    return int(trainer.global_step // max(1, len(trainer.optimizers)))


def _callback(package: str, request: Request) -> LightningHooks:
    return _callback_class(package)(package, request)


@cache
def _callback_class(package: str) -> type[LightningHooks]:
    return type("Exchange", (LightningHooks, import_module(package).Callback), {})  # checkpoints know a callback by this name


def _file(checkpoint: str, trainer: Any) -> str:
    return f"{checkpoint}.exchange_{trainer.global_rank}.pt"


def _files_of(checkpoint: str | Path | None) -> list[Path]:
    """Returns a checkpoint on a local disk, and the workers' files beside it."""
    if not checkpoint or not (path := Path(checkpoint)).exists():
        return []
    return [each for each in path.parent.iterdir() if each.name == path.name or each.name.startswith(f"{path.name}.exchange_")]


def _loss(outputs: Any, passes: int) -> dict[str, float]:
    """Returns the loss of a step's last batch, which Lightning has divided by the number of accumulated ones."""
    loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
    return {"loss": float(loss.detach()) * passes} if isinstance(loss, Tensor) and loss.numel() == 1 else {}


def _validation_metrics(logged: Mapping[str, Tensor]) -> dict[str, float]:
    """Returns what a module has logged as ``val_loss``, ``valid/accuracy`` and the like, named as in ``metrics.jsonl``."""
    metrics = {}
    for name, value in logged.items():
        prefix, _, rest = name.replace("/", "_").partition("_")
        if prefix in ("val", "valid", "validation") and value.numel() == 1:
            metrics[f"validation_{rest or 'loss'}"] = float(value)
    return metrics
