"""Lets a Trainer of transformers stop early, and load its best checkpoint, together with all other sites of its run."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from disttrain.core.log import logger
from disttrain.core.wrapping import wrapped
from disttrain.programs.trainers.best_checkpoint import conclude
from disttrain.programs.trainers.hosted import HostedTraining, saved_tensors

if TYPE_CHECKING:
    from disttrain.elastic_runs.sites.site import AttachedSite


class TrainerValidation:
    """Collects this site's validation scores, by wrapping a trainer's methods until ``training`` is closed.

    The trainer's checkpoints are in ``output``.
    """

    def __init__(self, trainer: Any, training: HostedTraining, site: "AttachedSite", output: Path) -> None:
        self._trainer, self._training, self._site, self._output = trainer, training, site, output
        self._load_own_best = trainer._load_best_model
        self._first_log = len(trainer.state.log_history) if site.is_newcomer else 0  # earlier ones may be of another run
        self._samples = 0
        if trainer.args.eval_strategy != "no":
            site.expect_validation()
        training.undo.enter_context(wrapped(trainer, "_evaluate", self._evaluate))
        training.undo.enter_context(wrapped(trainer, "evaluation_loop", self._count_samples))
        training.undo.enter_context(wrapped(trainer, "_load_best_model", self._load_unless_concluded))

    def _count_samples(self, loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output = loop(*args, **kwargs)
        self._samples += output.num_samples or 0
        return output

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Evaluates, sends the loss to the other sites, and turns a callback's decision to stop early into this site's vote."""
        was_to_stop = self._trainer.control.should_training_stop
        self._samples = 0
        metrics = evaluate(*args, **kwargs)
        self._training.account.note_validation(metrics.get("eval_loss"), self._samples)
        self._training.vote(self._trainer.control.should_training_stop and not was_to_stop)
        self._trainer.control.should_training_stop = was_to_stop
        return metrics

    def conclude(self) -> None:
        """Chooses the run's best checkpoint with the other sites, and loads it. It runs after the last evaluation and save."""
        if not self._site.has_the_result:
            return
        args, state = self._trainer.args, self._trainer.state
        sign, scores = -1 if args.greater_is_better else 1, self._scores()
        saved = [step for step in scores if self._checkpoint(step).is_dir()]
        signed = {step: sign * score for step, score in scores.items()}
        best = conclude(self._site, self._training.account, signed, saved, args.load_best_model_at_end)
        if best is None:
            return
        has_it = self._site.leaders_flag(best.step in saved)
        state.best_metric, state.best_global_step = sign * best.score, best.step
        state.best_model_checkpoint = str(self._checkpoint(best.step)) if has_it else None
        if has_it:
            self._load_own_best()
        elif args.should_save:
            logger.info("this site has no checkpoint of that step, and gets the weights from another: save them by save_model()")
        self._site.share_best_weights(saved_tensors(self._training.attached.module), has_it)

    def _scores(self) -> dict[int, float]:
        metric = self._trainer.args.metric_for_best_model or "loss"
        key = metric if metric.startswith("eval_") else f"eval_{metric}"
        return {log["step"]: float(log[key]) for log in self._trainer.state.log_history[self._first_log :] if key in log}

    def _checkpoint(self, step: int) -> Path:
        return self._output / f"checkpoint-{step}"

    def _load_unless_concluded(self, load: Callable[[], None]) -> None:
        if not self._site.has_the_result:
            logger.warning("this site has left the run, so it loads its own best checkpoint, and not the run's")
            load()
