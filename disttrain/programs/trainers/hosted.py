"""Code that the integrations of transformers and of Lightning share: evaluating, saving, resuming and logging.

Between two rounds, workers have different weights. So while a Trainer evaluates or saves, the module holds the common model,
which all workers share. Metrics are written as ``disttrain train`` writes its own, so that ``disttrain report`` reads both.
"""

import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from math import gcd
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.settings.yaml import write_yaml
from disttrain.driver.accounts import Account
from disttrain.integrations.handle import Training
from disttrain.integrations.membership import Membership
from disttrain.integrations.request import Request
from disttrain.programs.trainers import worker_files
from disttrain.programs.trainers.sharded_trainers import without_steps
from disttrain.programs.trainers.skipping import Skipping
from disttrain.programs.trainers.worker_files import Saved
from disttrain.recording.display import Display
from disttrain.recording.recorder import Recorder
from disttrain.recording.run_folder import TRAINERS_RECORDS, RunFolder
from disttrain.routes.collectives import timing
from disttrain.strategies import StrategyConfig
from disttrain.strategies.base import buffer_policy
from disttrain.strategies.roles import rounds_of
from disttrain.strategies.rounds import equal_workers
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.world import World

if TYPE_CHECKING:
    from disttrain.elastic_runs.sites.site import AttachedSite


def trainers_recorder(folder: RunFolder, settings: dict[str, Any], step: int) -> Recorder | None:
    """Returns the recorder of a subfolder of a Trainer's output; None if that cannot be written, which never stops training."""
    try:
        folder.path.mkdir(parents=True, exist_ok=True)
        folder.summary.unlink(missing_ok=True)
        recorder = Recorder(folder, _Logged(), {"recording": {"report": False}}, step)
        recorder.write_settings(write_yaml(settings))
    except OSError as error:
        logger.warning("there will be no report, because %s cannot be written: %s", folder.path, error.strerror)
        return None
    return recorder


class _Logged(Display):
    """A display that passes the recorder's messages to the logger, and leaves the progress bar to the Trainer."""

    def __init__(self) -> None:
        super().__init__(total_steps=1, speaks=False)

    def say(self, text: str) -> None:
        if text.startswith("warning: "):
            logger.warning("%s", text.removeprefix("warning: "))
        else:
            logger.info("%s", text)

    def step(self, record: dict[str, Any], seconds_left: float | None) -> None:
        pass


def enter_as_site(request: Request) -> "AttachedSite":
    """Enters the elastic run that ``request`` names. A Trainer without ``join`` never loads the hub."""
    from disttrain.elastic_runs.sites.site import AttachedSite

    assert request.line is not None
    return AttachedSite(request.line, request.site_name, stays_after_end=True)


def membership_of(site: "AttachedSite | None") -> Membership | None:
    if site is None:
        return None
    from disttrain.elastic_runs.sites.joining import SiteMembership

    return SiteMembership(site)


def as_begun(request: Request, saved: Saved, world: World) -> Request:
    """Returns the request under which a Trainer resumes. All workers must call it, each with its file of the checkpoint."""
    if request.to_resume_auto is None:
        return request
    everybody = world.exchange_metadata({"of_auto": "choice" in saved.state.get("strategy", {})})
    if not any(each["of_auto"] for each in everybody):
        return request
    if logs_for_host(world):
        logger.info(f"the strategy stays auto, as in the checkpoint. To go on under {request.strategy.name}, delete the "
                    "checkpoint's files exchange_*.pt")  # fmt: skip
    return replace(request, strategy=request.to_resume_auto, to_resume_auto=None)


class HostedTraining(Training):
    """The state of one ``train()`` or ``fit()`` of a Trainer. The argument ``step`` returns the Trainer's present step.

    The Trainer's callback calls the methods, from the loop's thread.

    Attributes:
        undo: the clean-ups that :meth:`close` runs, such as unwrapping the Trainer's methods.
        skipping: decides which steps this worker skips.
    """

    def __init__(self, account: Account, step: Callable[[], int], site: "AttachedSite | None" = None) -> None:
        super().__init__(account, membership_of(site))
        self.site = site
        self._step = step
        self.account.first_step = step()
        self._recorder: Recorder | None = None
        self._held: ExitStack | None = None
        self._paused = False
        self._lag_explained = False
        self.undo = ExitStack()
        self.undo.callback(self._detach)
        self.undo.enter_context(self.membership.counting())  # the last evaluation comes after the merge
        self.skipping = Skipping(self.attached, self.trains)
        if self.world.size > 1 and site is None:  # the processes of a site skip steps together
            self.undo.enter_context(timing(self.world.traffic, self.skipping.note_collective))

    @property
    def step(self) -> int:
        return self._step()

    # --- the end ---------------------------------------------------------------------------------------------------------

    def merge(self) -> None:
        self.release()
        super().merge()

    def finish(self) -> None:
        super().finish()
        recorder, self._recorder = self._recorder, None
        if recorder is None:
            return
        summary = self.summary()
        recorder.log(self.account.numbers() | {key: summary[key] for key in self.account.totals()} | {"step": self.step})
        recorder.guard("the summary", recorder.write_summary, summary)
        if self.has_others:
            logger.info("for a report     disttrain report %s", shlex.quote(str(self._output)))

    def close(self) -> None:
        """Leaves the trainer as it was found. After an exception, each worker keeps its own weights; nothing is sent."""
        self.undo.close()

    def _detach(self) -> None:
        self.release()
        if self.site is not None:
            self.site.close()
        if not self.merged:
            self.attached.detach()

    # --- one model for all, while the trainer evaluates or saves ---------------------------------------------------------

    @contextmanager
    def paused(self, what: Literal["evaluation", "checkpoint"], keeps_holding: bool = False) -> Iterator[None]:
        """Inside this context, the module holds the common model: the weights that the strategy would export.

        All workers must enter it. With ``keeps_holding``, the module holds that model until :meth:`release`.
        """
        was_held = self._held is not None
        was_paused = self._paused
        self._hold()
        self._explain_lag()
        self._paused = True
        try:
            saving = self.attached.weights.saving() if what == "checkpoint" else nullcontext()
            with nullcontext() if was_paused else self.account.clock.during(what), saving, without_steps(self.attached):
                yield
        finally:
            self._paused = was_paused
            if not (was_held or keeps_holding):
                self.release()

    def common_weights(self) -> AbstractContextManager[None]:
        """Returns a context in which the module has the common model's parameters. It sends nothing."""
        return nullcontext() if self.merged or self._held is not None else self.attached.exported()

    def _hold(self) -> None:
        """Loads the common model and merged running statistics into the module, until :meth:`release`."""
        if self._held is not None:
            return
        with ExitStack() as stack:
            stack.enter_context(self.common_weights())
            statistics = running_statistics(self.attached.module)
            stack.callback(overwrite, statistics, {name: each.clone() for name, each in statistics.items()})
            self.merge_statistics(self.attached.module)
            self._held = stack.pop_all()

    def release(self) -> None:
        """Gives the module this worker's own weights and running statistics back."""
        held, self._held = self._held, None
        if held is not None:
            held.close()

    def merge_statistics(self, module: nn.Module) -> None:
        """Gives all workers the same running statistics, as the strategy's setting ``buffers`` says."""
        if self.site is None:  # sites evaluate at steps of their own, and merge their statistics at the end
            make_equal(running_statistics(module), self.world, buffer_policy(self.attached.strategy) == "average")

    @property
    def weights_step(self) -> int:
        """The last step whose updates the common model has."""
        return self.step if self.merged else self.step - rounds_of(self.attached.strategy).lag

    def _explain_lag(self) -> None:
        if self.weights_step < self.step and not self._lag_explained and logs_for_host(self.world):
            self._lag_explained = True
            logger.info("evaluations and checkpoints have the last weights that all workers share: at step %d, those of step %d. "
                        "The final model has all steps, and resuming loses none", self.step, self.weights_step)  # fmt: skip

    def vote(self, is_enough: bool) -> None:
        if self.site is not None and not self.merged:
            self.site.vote(is_enough)

    # --- checkpoints -----------------------------------------------------------------------------------------------------

    def save(self, path: str) -> None:
        """Writes this worker's file of a checkpoint."""
        was_held = self._held is not None
        self.release()
        state = {} if self.merged else self._state_to_save()
        accounts = {
            "step": self.step,
            "first_step": self.account.first_step,
            "tokens": self.account.clock.tokens,
            "seconds": self.account.clock.seconds,
            "clock": self.account.clock.state(),
        }
        worker_files.write(path, state, accounts)
        if was_held:
            self._hold()

    def _state_to_save(self) -> dict[str, Any]:
        """Leaves what is equal on several workers of a host to the first of them."""
        world, strategy = self.world, self.attached.strategy
        if self.site is not None or world.shard_group.size > 1 or not world.hosts.numbers:
            return self.attached.state_dict()
        of_a_host = world.hosts.group_size if world.hosts.are_several else world.size
        num_equal = of_a_host if strategy.replicated else gcd(of_a_host, equal_workers(strategy))
        first = world.rank - world.rank % num_equal
        if first == world.rank:
            return self.attached.state_dict()
        return self.attached.state_dict(without_equal=True) | {worker_files.EQUAL_TO: first}

    def log_checkpoint_lag(self, name: str) -> None:
        if self.weights_step < self.step and logs_for_host(self.world):
            logger.info("the model in %s has the weights of step %d", name, self.weights_step)

    def resume(self, saved: Saved, files: Sequence[Path] = ()) -> None:
        """Restores what :func:`worker_files.agree` has returned, after the trainer has loaded its checkpoint from ``files``."""
        strategy = self.attached.strategy
        if self.site is not None and self.site.is_newcomer:
            self.site.set_aside(saved.state, files)  # it gets the run's state
            return
        has_a_state = not strategy.replicated or strategy.local or strategy.shared or self.attached.route.error_feedback
        if saved.state:
            self._load(saved.state)
        elif saved.missing and has_a_state and logs_for_host(self.world):
            logger.warning("%s: the run goes on from the checkpoint's model and optimizer, and %s begins anew",
                           saved.missing, self.account.name)  # fmt: skip
        if accounts := saved.accounts:
            self.account.first_step = accounts["first_step"]
            self.account.clock.resume_totals(accounts["tokens"], accounts["seconds"])
            self.account.clock.restore(accounts["clock"])

    def _load(self, state: dict[str, Any]) -> None:
        try:
            self.attached.load_state_dict(state)
        except UserError:
            raise
        except ValueError as error:
            raise UserError(f"the checkpoint cannot be resumed, because {error}. Attach the strategy that wrote it, or delete "
                            "its files exchange_*.pt to go on from its model") from error  # fmt: skip

    # --- logs and records ------------------------------------------------------------------------------------------------

    def open_records(self, output: Path, strategy: StrategyConfig, settings: dict[str, Any]) -> None:
        """Makes this worker write its metrics into a trainer's ``output`` folder. The report shows ``settings``."""
        self._output, folder = output, RunFolder(output / TRAINERS_RECORDS)
        if self.world.is_private:  # the Trainer's checkpoints and logs are there too
            RunFolder(output).make_private()
        self._recorder = trainers_recorder(folder, {"strategy": strategy.model_dump(mode="json")} | settings, self.step)
        if self.site is not None and self.site.member is not None:
            self.site.member.write_rounds_to(folder)

    def logs(self) -> dict[str, float]:
        """Returns the numbers for a trainer's own logs; none if there is one process."""
        if not self.has_others:
            return {}
        totals = self.account.totals()
        return {
            "disttrain/sent_bytes": totals["wire_bytes"],
            "disttrain/waiting_seconds": totals["exposed_seconds"],
            "disttrain/waiting_ratio": totals["exposed_seconds"] / totals["seconds"],
            "disttrain/weights_step": self.weights_step,
        }

    def record(self, metrics: dict[str, float]) -> None:
        """Writes a line of ``metrics.jsonl`` for this step. ``metrics`` must have that file's names."""
        self.last |= metrics
        if self._recorder is not None:
            self._recorder.log(metrics | self.account.numbers() | {"step": self.step})


def running_statistics(module: nn.Module) -> dict[str, Tensor]:
    """Returns the buffers of BatchNorm and its relatives, which each worker updates from its own batches."""
    layers = [(name, layer) for name, layer in module.named_modules() if getattr(layer, "track_running_stats", False)]
    return {name: buffer for prefix, layer in layers for name, buffer in layer.named_buffers(prefix, recurse=False)}


def saved_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Returns the tensors that training can change and a checkpoint holds: trained parameters and persistent buffers."""
    for part in fsdp_modules_of(module):
        part.reshard()  # an evaluation leaves whole copies in place of some parameters
    saved = {id(each) for each in module.state_dict(keep_vars=True).values()}
    trained = {name: each.detach() for name, each in module.named_parameters() if each.requires_grad}
    return trained | {name: each for name, each in module.named_buffers() if id(each) in saved}


@torch.no_grad()
def overwrite(tensors: dict[str, Tensor], values: dict[str, Tensor]) -> None:
    for name, tensor in tensors.items():
        tensor.copy_(values[name])
