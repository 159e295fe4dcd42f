"""Lets Lightning's Trainer stop early, and name its best checkpoint, together with all other sites of its run."""

import inspect
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from os.path import join
from typing import TYPE_CHECKING, Any

import torch

from disttrain.core.dtensors import fsdp_modules_of, shard_of
from disttrain.core.wrapping import replaced, wrapped
from disttrain.programs.trainers.best_checkpoint import conclude
from disttrain.programs.trainers.hosted import HostedTraining, overwrite, saved_tensors

if TYPE_CHECKING:
    from disttrain.elastic_runs.sites.site import AttachedSite


class LightningValidation:
    """Collects this site's validation scores, and wraps the early-stopping callbacks until ``training`` is closed."""

    def __init__(self, package: str, trainer: Any, training: HostedTraining, site: "AttachedSite") -> None:
        self._trainer, self._training, self._site = trainer, training, site
        self._data = import_module(f"{package}.utilities.data")
        self._checkpointer = next((each for each in trainer.checkpoint_callbacks if getattr(each, "monitor", None)), None)
        self._scores: dict[int, float] = {}
        self._steps_of_files: dict[str, int] = {}
        self._samples = 0
        if trainer.enable_validation:
            site.expect_validation()
        for callback in trainer.early_stopping_callbacks:
            training.undo.enter_context(wrapped(callback, "_run_early_stopping_check", self._check_early_stopping))

    def count_batch(self, batch: Any) -> None:
        size = 1
        with suppress(self._data.MisconfigurationException):  # the batch has no tensors
            size = self._data.extract_batch_size(batch)
        self._samples += size * self._trainer.world_size

    def end_validation(self, loss: float | None) -> None:
        self._training.account.note_validation(loss, self._samples)
        self._samples = 0
        self._note_score()

    def note_checkpoint(self, path: str) -> None:
        self._steps_of_files[path] = self._training.step
        self._note_score()

    def _note_score(self) -> None:
        if (
            self._checkpointer is not None
            and (score := self._trainer.callback_metrics.get(self._checkpointer.monitor)) is not None
        ):
            self._scores[self._training.step] = self._sign * float(score)

    @property
    def _sign(self) -> int:
        return -1 if self._checkpointer is not None and self._checkpointer.mode == "max" else 1

    def _check_early_stopping(self, check: Callable[..., None], trainer: Any) -> None:
        """Runs an ``EarlyStopping`` check, and turns its decision into this site's vote."""
        was_to_stop, trainer.should_stop = trainer.should_stop, False
        check(trainer)
        self._training.vote(trainer.should_stop)
        trainer.should_stop = was_to_stop

    def conclude(self) -> None:
        """Points ``best_model_path`` at the run's best weights. Like Lightning, it leaves the last ones in the module."""
        if not self._site.has_the_result:
            return
        checkpointer, module = self._checkpointer, self._trainer.lightning_module
        kept = {} if checkpointer is None else checkpointer.best_k_models
        files = {step: path for path, step in self._steps_of_files.items() if path in kept}
        best = conclude(self._site, self._training.account, self._scores, list(files), wants_the_best=bool(files))
        if best is None:
            return
        has_it = best.step in files
        live = saved_tensors(module)
        own = {name: shard_of(each) for name, each in live.items()}
        last = {name: each.to("cpu", copy=True) for name, each in own.items()}
        try:
            if has_it:
                self._load(files[best.step], own)
            self._site.share_best_weights(live, has_it)
            if checkpointer is None:
                return
            checkpointer.best_model_path = files.get(best.step) or join(
                checkpointer.dirpath, f"best-of-the-run-step={best.step}.ckpt"
            )
            checkpointer.best_model_score = torch.tensor(self._sign * best.score, device="cpu")
            if not has_it:
                is_whole = not fsdp_modules_of(module)  # after fit(), Lightning loads no sharded checkpoint without an optimizer
                self._trainer.save_checkpoint(checkpointer.best_model_path, weights_only=is_whole)
        finally:
            overwrite({name: shard_of(each) for name, each in saved_tensors(module).items()}, last)

    def _load(self, path: str, tensors: dict[str, torch.Tensor]) -> None:
        """Reads a file that this very trainer has written, as Lightning does for ``ckpt_path="best"``."""
        strategy = self._trainer.strategy
        options = {"weights_only": False} if "weights_only" in inspect.signature(strategy.load_checkpoint).parameters else {}
        with replaced(strategy, "_optimizers", []):  # a strategy that shards loads the module itself, and would load these
            checkpoint = strategy.load_checkpoint(path, **options)
        if not fsdp_modules_of(self._trainer.lightning_module):
            overwrite(tensors, tensors | checkpoint["state_dict"])
