"""``disttrain federated``: trains a config's model with many simulated clients. Each round is a step of the run.

:class:`FederatedRun` adds validation, records and checkpoints to the round loop of ``disttrain.federated``. Its clients are
computed by `model_problem.py`, or, if they need what only a real site has, such as BatchNorm or 16 bits, by `own_data.py`.
"""

import secrets
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from disttrain.config import ConfigError, LoadedConfig, RunConfig, difference
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.modules import training_mode
from disttrain.driver.status import LossMean
from disttrain.federated import BatchedEngine, FederatedConfig, Federation
from disttrain.federated.decentralized import SimulatedMembers
from disttrain.federated.divergence import DivergenceDetector, advice_on_divergence
from disttrain.federated.member_addresses import AddressBook, by_the_launcher
from disttrain.federated.member_processes import MemberProcesses
from disttrain.federated.model_layout import STATISTICS
from disttrain.federated.ray_engine import RayEngine
from disttrain.federated.rounds import BlockEngine, EngineFailed, SerialEngine
from disttrain.federated.work import Vectors
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.weights import load_weights
from disttrain.simulation.gradients import Method
from disttrain.simulation.in_process import Diverged, InProcessRun, cpu_only, ignored_emulation
from disttrain.simulation.replicas import Replicas
from disttrain.tasks.data.partitions import describe
from disttrain.tasks.models.base import num_trainable
from disttrain.training.checkpoint.resume import newest_agreed, refuse_other_run
from disttrain.training.checkpoint.store import CheckpointStore, Snapshot
from disttrain.training.federated.clients.own_data import OwnDataProblem
from disttrain.training.federated.clients.site_data import CorpusData
from disttrain.training.federated.clients.site_files import layout_of, notes_on, running_statistics
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.simulated.model_problem import ModelProblem
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.ray_cluster import joined, missing
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.process.start import start_cpu

VALIDATION_BATCH = 512
MOST_TOGETHER, TOGETHER_BYTES = 64, 2 << 20
"""The limits for computing blocks together: the number of clients, and the bytes of their models, to fit a processor's cache."""
MOST_FAILURES = 10
"""The run ends after this many rounds in a row in which every reply was non-finite or lost by the engine."""
SOUND = {"x": "sound", STATISTICS: "sound_statistics"}
"""The keys of the last sound model's vectors in a checkpoint."""
SAME_ON_ALL_HOSTS = ("federated", "partition", "objective", "schedule")
"""The sections that the hosts of a run without a server compare. Those of the model and the data may name other paths."""
METHODS: dict[str, Method] = {"serial": "loop", "batched": "vmap"}
MANY_MODULES = "engine=batched or ray, decentralized and ordering.expert"
UNUSED = {
    "optimizer": "set federated.optimizer, or federated.server_optimizer",
    "strategy": "federated.algorithm takes its place",
    **dict.fromkeys(("training.steps", "training.epochs"), "set federated.rounds"),
    "training.batch_size": "set federated.batch_size",
    "training.clip_norm": "set federated.clip_norm",
    "training.gradient_accumulation": "set federated.micro_batch_size",
    **dict.fromkeys(("training.shares", "training.pace"), "every client has a batch and steps of its own"),
    "training.own_data": "partition gives every client its data",
    "training.compile": "clients' models are not compiled",
    "checkpoint.best": "only the last weights are kept",
    "training.validation_batches": "all validation data are used",
    **dict.fromkeys(("recording.trace", "recording.trace_from", "recording.trace_steps"), "clients' time is virtual"),
}
"""The settings that a federated run would ignore, each with the advice that its refusal gives."""


def check(loaded: LoadedConfig, processes: bool = False, has_own_code: bool = False) -> None:
    """Checks the section ``federated`` against the rest of the config. Raises a ConfigError if a setting would be ignored.

    With ``has_own_code``, the model and each site's data come from a call of ``disttrain.federate``.
    """
    config, section = loaded.config, loaded.config.federated
    if section is None:
        raise ConfigError([f"{loaded.path}: no section federated, which `disttrain federated` is about: write `federated: {{}}` "
                           "to use every default"])  # fmt: skip
    if not has_own_code:
        config.pinned().check_data()
    ignored = {key: f"in a federated run: {instead}" for key, instead in UNUSED.items()}
    ignored["training.sharding"] = "in a simulation: it is for a real site under torchrun"
    if section.engine != "ray":
        ignored["federated.ray"] = f"with federated.engine={section.engine}: set ray"
    problems = [f"{origin}: {key}: would be ignored {why}" for key, why in ignored.items() if (origin := loaded.origin(key))]
    problems += ignored_emulation(config.launch) if has_own_code else cpu_only(config.launch, "clients are simulated")
    stop = config.training.stop_after
    if stop is not None and stop > section.rounds:
        problems.append(f"training.stop_after={stop} must be at most federated.rounds={section.rounds}")
    if section.engine == "ray" and (fault := missing("federated.engine=ray")):
        problems.append(fault)
    if processes and (section.decentralized is None or section.participation.name != "uniform" or section.engine == "ray"):
        problems.append("--workers: is for runs without a server: set federated.decentralized={}, and neither a trace nor Ray")
    has_own_data = has_own_code or site_paths(config)
    if not has_own_data and (section.personal or section.buffers == "local"):
        problems.append("federated: personal and buffers=local need clients with validation data of their own: give data.paths "
                        "one entry for each, and remove partition")  # fmt: skip
    if not has_own_code and config.partition.name == "none" and len(site_paths(config)) != section.clients:
        problems.append("partition.name=none: clients must own their samples: use iid, shards, dirichlet or another partition, "
                        f"or give data.paths one entry for each of federated.clients={section.clients}")  # fmt: skip
    elif has_own_data and _needs_many_modules(section):
        problems.append(f"federated: {MANY_MODULES} need a partition of common data")
    if problems:
        raise ConfigError(problems)


def _needs_many_modules(section: FederatedConfig) -> bool:
    return bool(section.engine in ("batched", "ray") or section.decentralized or getattr(section.ordering, "expert", None))


def site_paths(config: RunConfig) -> list[str]:
    """Returns the path of each client's own data; an empty list if a partition divides a common data set."""
    return getattr(config.data, "paths", []) if config.partition.name == "none" else []


def local_lr(config: RunConfig, round: int) -> float:
    assert config.federated is not None
    return config.federated.lr * config.schedule.multiplier(round, config.federated.rounds)


class FederatedRun(InProcessRun):
    """A run of all clients, in this process or on Ray. Its config must have passed :func:`check`, and the caller must close it.

    With ``processes``, each member of a decentralized run gets a process of its own. If several processes were ``launched``, each
    starts its share of them.
    """

    mode = "federated"
    _own: OwnDataProblem | None = None
    """Computes the clients, unless ``_problem`` does."""

    def __init__(
        self,
        loaded: LoadedConfig,
        folder: RunFolder,
        stop_request: StopRequest,
        processes: bool = False,
        launched: RankInfo | None = None,
    ) -> None:
        config, section = loaded.config, loaded.config.federated
        assert section is not None, "checked"
        self._processes, self._launched = processes, launched or RankInfo()
        self._section = section
        # Results must not depend on the number of Ray's processes, so neither may their threads. One is Ray's default, too.
        self._threads = start_cpu(config.launch.threads or (1 if section.engine == "ray" else None), local_world_size=1)
        super().__init__(config, folder, stop_request, section.rounds)
        self.display.step_name = "round"
        with users_mistakes(), ExitStack() as resources:
            self.federation = self._set_up(resources)
            self._resources = resources.pop_all()
        self._store = CheckpointStore(folder.checkpoints, 0, lambda: [0], secrets.token_hex(4), config.checkpoint.keep)
        self._store.forget_leftovers()
        self._loss, self._failures = LossMean(), 0
        self._losses = DivergenceDetector()
        self._last_sound_model: Vectors | None = None  # see `federated/divergence.py`
        self._is_sound = True  # whether the last round's loss was sound

    def close(self) -> None:
        self._resources.close()

    # --- before training ---------------------------------------------------------------------------------------------

    def _set_up(self, resources: ExitStack) -> Federation:
        section, config, data = self._section, self.config, self.corpus.train
        parts = config.partition.divide(data, section.clients, config.training.seed)
        assert parts is not None, "checked"
        module = self.build_model()
        self._units_per_sample = self.corpus.task.units_per_sample
        clients = f"{config.partition.name}: {describe(parts, data, 'clients')}"
        self._announce_setup(self.corpus.description, clients, num_trainable(module), [len(part) for part in parts])
        has_state = running_statistics(module) or section.moving
        if has_state or section.micro_batch_size or config.training.precision in ("bf16", "fp16"):
            if _needs_many_modules(section):
                raise UserError(f"federated: {MANY_MODULES} work neither with BatchNorm, nor with micro_batch_size, nor with "
                                "training.precision, nor with moving: remove one of them")  # fmt: skip
            own = [CorpusData(self.corpus, self.objective, torch.from_numpy(part)) for part in parts]
            return self._one_after_another(SiteModel(module, own, config))
        rows = max(section.block_size, min(MOST_TOGETHER, TOGETHER_BYTES // (4 * num_trainable(module))))
        self._problem = ModelProblem(module, self.objective, data, parts, config.training.seed, rows, METHODS.get(section.engine))
        return self._build(resources)

    def _announce_setup(self, data: str, clients: str, num_parameters: int, sizes: list[int]) -> None:
        section = self._section
        self.display.announce({
            "data": data,
            "clients": clients,
            "model": f"{self.own_model or self.config.model.description}, {num_parameters:,} trainable parameters",
            "order": f"clients {section.participation.name}, samples {section.ordering.name}",
            "algorithm": section.description,
            "weights": section.weighting_note([each for each in sizes if each]),
        })  # fmt: skip

    def _one_after_another(self, model: SiteModel, kind: type[Federation] = Federation) -> Federation:
        section, seed, self.engine_name = self._section, self.config.training.seed, "serial"
        self._own = problem = OwnDataProblem(model, seed)
        self.display.announce({"compute": model.description, **notes_on(model.layout)})
        engine, statistics = problem.engine(section.build()), model.first.get(STATISTICS)
        arguments = problem.start, problem.sizes, seed, self._lr, self.folder.path / "clients", model.layout, statistics
        return kind(section, engine.clients, engine, *arguments)

    def _build(self, resources: ExitStack) -> Federation:
        section, problem = self._section, self._problem
        clients, rows = section.build(self._expert()), len(problem.replicas)
        self.engine_name = "serial" if problem.method == "loop" else "batched"
        engine: BlockEngine = BatchedEngine(clients, problem, rows)
        if problem.method == "loop":
            engine = SerialEngine(clients, problem)
        how = "one client after another" if problem.method == "loop" else "several clients at once"
        self.display.say(f"engine    {self.engine_name}, {how}: {problem.reason}")
        if section.engine == "ray":
            self.engine_name, engine = "ray", self._on_ray(engine, resources)
        folder, layout = self.folder.path / "clients", layout_of(problem.replicas.template, section)
        arguments = section, clients, engine, problem.start, problem.sizes, self.config.training.seed, self._lr, folder, layout
        if not self._processes:
            return (Federation if section.decentralized is None else SimulatedMembers)(*arguments)
        members = MemberProcesses(*arguments, book=self._find_other_hosts(), is_stopping=lambda: bool(self._stop_request))
        return resources.enter_context(closing(members))

    def _find_other_hosts(self) -> AddressBook | None:
        """Returns the members' addresses if a launcher has started several processes, which share the members."""
        if self._launched.world_size == 1:
            return None
        launch, shared = self.config.launch, self.config.model_dump(mode="json", include=set(SAME_ON_ALL_HOSTS))
        settings = {key: str(value) for key, _, value in difference({}, shared)} | {
            "training.seed": str(self.config.training.seed),
            "the number of parameters": str(self._problem.start.numel()),
            "the number of samples": str(int(self._problem.sizes.sum())),
        }
        book = by_the_launcher(self._section.clients, self._launched, launch.interface, launch.timeout, settings)
        own = f"{len(book.listeners)} of {len(book.addresses)} are here, at {book.addresses[self._launched.rank][0]}"
        self.display.say(f"members   {own}; the losses and bytes below are theirs")
        return book

    def _on_ray(self, engine: BlockEngine, resources: ExitStack) -> RayEngine:
        """Returns the same engine on a Ray cluster, or on a new Ray on this machine. The connection lasts until :meth:`close`."""
        timeout = self.config.launch.timeout
        cluster = resources.enter_context(joined(self._section.ray.address, "federated.ray.address", timeout))
        if self._threads > cluster.cpus:
            raise UserError(f"launch.threads={self._threads}: {cluster.place} has {cluster.cpus} CPUs")
        self.display.say(f"ray       {cluster.cpus // self._threads} processes of {self._threads} threads, on {cluster.place}")
        return RayEngine(engine, self._threads, timeout)

    def _lr(self, number: int) -> float:
        return local_lr(self.config, number)

    def _expert(self) -> Tensor | None:
        """Returns the parameters ``[d]`` of the model that scores samples for a curriculum, if the config names one."""
        if (path := getattr(self._section.ordering, "expert", None)) is None:
            return None
        module = self._problem.replicas.fresh_module()
        with users_mistakes(f"federated.ordering.expert={path}: "):
            load_weights(module, Path(path))
        return Replicas(module, 1, alignment=1).x[0]

    # --- rounds ------------------------------------------------------------------------------------------------------

    @property
    def steps_made(self) -> int:
        return self.federation.round

    def step(self) -> int:
        """Makes one round. Raises :class:`Diverged`, or :class:`EngineFailed` if clients can no longer be computed."""
        if self._losses.first is None:
            self._losses.first = self.validate().get("validation_loss")
        before = self.federation.model
        counts = self.federation.step()
        self._is_sound = self._losses.note(self.federation.loss)
        if self._is_sound or self._last_sound_model is None:
            self._last_sound_model = before
        if counts.clients_used:
            self._loss.add(self.federation.loss, 1)
        self._failures = 0 if counts.clients_used else self._failures + (counts.clients_refused + counts.clients_dropped > 0)
        if self._failures >= MOST_FAILURES and counts.clients_dropped:
            raise EngineFailed(
                f"nothing of {MOST_FAILURES} rounds in a row has come back from Ray, up to round {self.steps_made}: its "
                "processes die, or take longer than launch.timeout"
            )
        if self._failures >= MOST_FAILURES or not self.federation.x.isfinite().all():
            self._end_as_diverged(f"diverged: clients' numbers are not finite, up to round {self.steps_made}")
        if self._losses.has_diverged:
            self._end_as_diverged(self._losses.words(self.federation.loss, self.steps_made))
        return counts.evaluations * self._units_per_sample

    def _validated(self) -> dict[str, float]:
        measured = super()._validated()
        if (
            self.completed
            and self._last_sound_model is not None
            and self._losses.is_far_too_high(loss := measured.get("validation_loss", self.federation.loss))
        ):
            self._end_as_diverged(self._losses.words(loss, self.steps_made))
        return measured

    def _end_as_diverged(self, words: str) -> NoReturn:
        assert self._last_sound_model is not None
        self._export_model(self._last_sound_model)
        raise Diverged(f"{words}. {advice_on_divergence(self.folder.weights)}")

    def validate(self) -> dict[str, float]:
        if self._own is not None:
            return {f"validation_{name}": value for name, value in self._own.validate(self.federation.model).items()}
        dataset, module = self.corpus.validation, self.result()
        batches = map(dataset.batch, torch.arange(len(dataset)).split(VALIDATION_BATCH))
        with torch.no_grad(), training_mode(module, False):
            return {f"validation_{name}": value for name, value in self.objective.evaluate_all(module, batches).items()}

    def result(self) -> nn.Module:
        return self._module_at(self.federation.model)

    def _module_at(self, model: Vectors) -> nn.Module:
        return self._problem.replicas.load(model["x"][None]) if self._own is None else self._own.model.load(model)

    def _export_model(self, model: Vectors) -> None:
        self.export(self._module_at(model))

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def save(self) -> None:
        server, clients, counts = self.federation.state()
        shared = {"config": self.config.model_dump(mode="json"), "seconds": self.clock.seconds, "unlogged": self._loss.state()}
        shared |= {"server": server, "federation": counts, "objective": self.objective.state_dict()}
        shared["losses"] = asdict(self._losses)
        if not self._is_sound and (sound := self._last_sound_model) is not None:
            shared |= {key: sound[name] for name, key in SOUND.items() if name in sound}
        self._store.save(self.steps_made, Snapshot(shared, clients), lambda seconds: True)

    def resume(self) -> None:
        """Continues from the newest complete checkpoint.

        Rounds depend on their number and the state alone, so the result is bitwise identical to that of an uninterrupted run.
        """
        if self.config.training.resume != "auto":
            return
        step = newest_agreed(self._store, StackedWorld(1), self.display.say)
        if step is not None:
            self._restore(self._store.load(step))
            self.display.say(f"continuing from round {self.steps_made} of {self.folder.checkpoints}")
        else:
            self.display.say(f"nothing to continue in {self.folder.path}: a new run begins")

    def _restore(self, snapshot: Snapshot) -> None:
        saved = snapshot.shared
        for key, old, new in refuse_other_run(saved["config"], self.config.model_dump(mode="json"), self.config.strategy):
            self.display.say(f"note: {key} is {new} now, was {old}")
        self._losses = DivergenceDetector(**saved.get("losses", {}))
        self._last_sound_model = {name: saved[key] for name, key in SOUND.items() if key in saved} or None
        self._is_sound = self._last_sound_model is None
        if "objective" in saved:
            self.objective.load_state_dict(saved["objective"])
        if (number := saved["federation"]["round"]) > self.total_steps:
            raise UserError(f"the checkpoint is of round {number}, beyond federated.rounds={self.total_steps}")
        try:
            self.federation.restore(saved["server"], snapshot.own, saved["federation"])
        except ValueError as error:
            raise UserError(
                f"the checkpoint is of another run ({error}); nothing was changed. Start anew in another run.directory"
            ) from None
        tokens = self.federation.totals.evaluations * self._units_per_sample
        self.clock.resume_totals(tokens, saved["seconds"])
        self._loss.add(*saved["unlogged"])

    # --- records -----------------------------------------------------------------------------------------------------

    def numbers(self, seconds_per_step: float) -> dict[str, Any]:
        lr = self._lr(max(0, self.steps_made - 1))
        return {"loss": self._loss.take(), "learning_rate": lr, "rounds_per_second": 1 / seconds_per_step, **self._counts()}

    def _counts(self) -> dict[str, Any]:
        names = {"evaluations": "gradient_evaluations", "scored": "samples_scored"}
        return {names.get(name, name): count for name, count in asdict(self.federation.totals).items()}

    def summary(self) -> dict[str, Any]:
        section = self._section
        return {
            "algorithm": section.algorithm.name,
            "clients": section.clients,
            "cohort": section.cohort_size,
            "engine": self.engine_name,
            **self._counts(),
        }
