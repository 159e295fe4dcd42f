"""``disttrain.federate``: checks its arguments, and runs a real site or a simulation with the user's own code."""

import json
import os
import random
import signal
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.config import LoadedConfig, RunConfig, load_config
from disttrain.config.load import read_file
from disttrain.config.published import named_modules
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, exit_without_traceback, users_mistakes
from disttrain.core.frozen_base import last_hash, running_hashes
from disttrain.core.log import logger
from disttrain.core.modules import training_mode
from disttrain.elastic_runs.privacy.guard import Privacy
from disttrain.elastic_runs.sites.repeated_rows import warn_of_repeats
from disttrain.federated import FederatedConfig
from disttrain.hub.store.joining import JoinLine
from disttrain.recording.run_folder import RunFolder, unused_directory
from disttrain.routes.fsdp2.building import mesh_of, shard
from disttrain.training.federated.clients.site_files import initial_model, is_among
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.consortium import terms
from disttrain.training.federated.consortium.messages import SiteOffer
from disttrain.training.federated.consortium.run_model import RunModel, sharing_processes
from disttrain.training.federated.consortium.taking_part import OWN_LINE, SiteCode, take_part
from disttrain.training.federated.federating.private_model import PrivateSiteModel
from disttrain.training.federated.federating.trainer_parts import is_a_trainer, parts_of
from disttrain.training.federated.federating.user_data import Loss, Samples, UserData, as_batch_loss
from disttrain.training.federated.federating.user_metrics import Metrics, MetricsOfBatches, of_batches
from disttrain.training.federated.simulated.run import check
from disttrain.training.federated.simulated.sites import SitesRun
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import STOP_SIGNALS, STOPPED, StopRequest
from disttrain.worlds.process.start import start_site
from disttrain.worlds.shard_group import BaseShardGroup

Model = TypeVar("Model")


def federate(
    model: Model,
    loss: Loss | None = None,
    data: Any = None,
    *,
    validation: Any = None,
    metrics: Metrics | None = None,
    join: str | None = None,
    study: str | os.PathLike[str] | None = None,
    overrides: Sequence[str] = (),
    privacy: Privacy | None = None,
    alone: bool = False,
) -> Model:
    """Trains a model together with other sites, by the federated algorithm that the run's owner has chosen.

    ::

        model = disttrain.federate(model, loss, train_data, validation=held_out, join=LINE)    # at each site
        model = disttrain.federate(model, loss, [east, north, south], study="study.yaml")      # a simulation of all

    The call returns when the run is over. Called again after a crash, it continues. Under torchrun, every process calls it with
    the same data, and together they are one site. If the site has to leave without the result, as after Ctrl-C, the script ends
    with exit code 143.

    Args:
        model: any module, which may be sharded by ``fully_shard``. It is moved to a GPU if there is one. All sites need the same
            architecture and frozen weights, and begin with the trained weights of the first site by name. It may also be a
            Trainer of transformers or TRL, which brings its loss and data.
        loss: ``loss(model, batch)`` returns the mean loss of a batch. It may return a dict instead, with ``"loss"``, further
            metrics such as ``"accuracy"``, and under ``"count"`` the number of tokens if it is a mean over these. The output of a
            model of transformers will do. A loss of torch, such as ``F.cross_entropy``, is applied to inputs and targets.
        data: a ``Dataset`` with a length, or a ``DataLoader``, whose ``batch_size`` only limits a forward pass. In a simulation,
            a list with one for each site, or a dict by the sites' names.
        validation: the held-out data, in the same form.
        metrics: computes metrics over all of a site's held-out samples, such as AUROC. The loss's dict then has tensors with a
            row for each sample, such as ``"scores"`` and ``"labels"``. ``metrics(values)`` gets them in a dict, joined over all
            batches and on the CPU, and returns a dict of numbers. A Trainer brings its ``compute_metrics``.
        join: the line that ``disttrain invite`` has printed for this site, or env:NAME or @FILE that holds it.
        study: for a simulation, the owner's YAML file. Default: FedAvg among all sites.
        overrides: settings, such as ``training.precision=bf16``. A real site may give only those that are its own.
        privacy: a budget without a loader. The site's local steps are then differentially private, and it sends no metrics.
            Every sample gets a pass of its own.
        alone: whether a real site afterwards also trains by itself, to show what it has gained.

    Returns:
        ``model``, with the run's result and this site's personal layers. In a simulation, these are the first site's.

    Raises:
        UserError: if the arguments do not fit together, or this site does not fit the run.
    """
    try:
        if isinstance(overrides, str):
            raise UserError(f"overrides must be a list: write overrides=[{overrides!r}]")
        if torch.get_default_device().type != "cpu":
            raise UserError("federate() keeps its vectors on the CPU, and moves model and batches itself: call "
                            'torch.set_default_device("cpu") before it')  # fmt: skip
        called: Any = model
        if metrics is not None and validation is None and not is_a_trainer(model):
            raise UserError("metrics= are computed on held-out data: give validation=, or remove them")
        computed = None if metrics is None else of_batches(metrics)
        if is_a_trainer(model):
            if any(each is not None for each in (loss, data, validation, metrics, privacy)) or join is None:
                raise UserError("a Trainer is one real site with its own loss and data: write federate(trainer, join=LINE)")
            called, loss, data, validation, computed, of_the_trainer = parts_of(model)
            overrides = _with_defaults(overrides, of_the_trainer)
        if loss is None or data is None:
            raise UserError("federate() needs a loss and data: write federate(model, loss, data, join=LINE)")
        code = _UsersCode(called, as_batch_loss(loss), computed, is_a_trainer(model))
        with _as_it_was(code.module):
            if join is None:
                if privacy is not None or alone:
                    raise UserError("privacy= and alone= are for a real site: remove them, or add join=LINE")
                has_the_result = code.simulate(data, validation, study, overrides)
            else:
                if study is not None:
                    raise UserError("a real site gets the study from its owner: remove study=, or join= to simulate")
                has_the_result = code.join(JoinLine.parse(join), data, validation, overrides, privacy, alone)
    except UserError as error:
        exit_without_traceback(error)
        raise
    if not has_the_result:
        sys.exit(STOPPED)
    return model


class _UsersCode:
    """A model and its loss. ``module`` is the model without wrappers, whose names are the same at all sites."""

    def __init__(self, model: Any, loss: Loss, metrics: MetricsOfBatches | None, is_of_a_trainer: bool) -> None:
        self._called = self.module = model
        while (inner := _inside(self.module)) is not None:
            self._called = self._called if hasattr(self.module, "_orig_mod") else inner  # a compiled wrapper stays in use
            self.module = inner
        if not isinstance(self.module, nn.Module):
            raise UserError(f"federate() takes a module or a Trainer, not {type(model).__name__}")
        self._loss = loss
        self._metrics = metrics
        self._is_of_a_trainer = is_of_a_trainer

    def _site_data(self, data: Any, validation: Any, index: str = "") -> UserData:
        held_out = None if validation is None else Samples.of(validation, f"validation{index}")
        return UserData(self._called, self._loss, Samples.of(data, f"data{index}"), held_out, self._metrics)

    def _prepare(self, config: RunConfig, group: BaseShardGroup, device: torch.device, data: Sequence[UserData]) -> RunConfig:
        """Freezes, shards and moves the module. Returns the config with the limit that the loaders set for a pass."""
        assert config.federated is not None
        config.freeze(self.module)
        is_sharded = bool(fsdp_modules_of(self.module))
        if config.is_sharded and not is_sharded:
            sharing_processes(group)
            shard(self.module, mesh_of(device))
        elif not is_sharded and all(each.device.type == "cpu" for each in self.module.parameters()):
            self.module.to(device)
        section, limits = config.federated, [each.batch_size for each in data if each.batch_size]
        if not limits or min(limits) * group.size == section.batch_size:
            return config
        if group.is_leader:
            logger.info(f"note: a step has the study's {section.batch_size} samples, and the loader's batch size of "
                        f"{min(limits)} only limits a forward pass")  # fmt: skip
        if section.micro_batch_size is None and min(limits) < section.batch_size:
            return config.model_copy(update={"federated": section.model_copy(update={"micro_batch_size": min(limits)})})
        return config

    # --- a real site -------------------------------------------------------------------------------------------------

    def join(
        self, line: JoinLine, data: Any, validation: Any, overrides: Sequence[str], privacy: Privacy | None, alone: bool
    ) -> bool:
        if not line.is_private:
            raise UserError(OWN_LINE)
        if privacy is not None and not isinstance(privacy, Privacy):
            raise UserError("write privacy=disttrain.Privacy(epsilon=..., delta=..., file=...)")
        if alone and (privacy is not None or validation is None):
            raise UserError("alone=True needs validation data, and would spend a privacy budget: remove it")
        own = self._site_data(data, validation)

        def build(config: RunConfig, group: BaseShardGroup, device: torch.device, rounds: int) -> tuple[SiteModel, RunModel]:
            if group.any(group.from_leader(lambda: own.size) != own.size):
                raise UserError("the processes of this site have data of different sizes: give each the site's whole data set")
            with users_mistakes():
                config = self._prepare(config, group, device, [own])
            assert config.federated is not None
            if self._is_of_a_trainer and group.is_leader:
                _warn_of_repeats(config.federated, own.size)
            if privacy is None:
                model = SiteModel(self.module, [own], config, group)
            else:
                steps = (config.federated.rounds - rounds) * config.federated.local_steps
                model = private = PrivateSiteModel(self.module, [own], config, group, privacy, steps)
                hooks.enter_context(private.hooked())
            frozen = _hashes_of(model.state.constants, config.federated.personal)
            offer = SiteOffer.of(None, model.layout.common.digest, last_hash(frozen))
            run_model = RunModel.of_own_code(offer, model.layout, model.first, type(self.module).__name__)
            return model, replace(run_model, frozen=frozen)

        overrides = _with_defaults(overrides, ["training.initial_weights=null"])  # the owner has read that file
        with ExitStack() as hooks:
            ending = take_part(line, overrides, SiteCode(_approve, build, is_its_own=True), alone)
        if privacy is not None:
            logger.info("privacy budget   %s", privacy)
        return ending.has_the_result

    # --- a simulation ------------------------------------------------------------------------------------------------

    def simulate(self, data: Any, validation: Any, study: str | os.PathLike[str] | None, overrides: Sequence[str]) -> bool:
        if RankInfo.from_environment().world_size > 1:
            raise UserError("without join=LINE, federate() simulates all sites in one process: start it without torchrun")
        names, sites = self._sites(data, validation)
        loaded = _study(study, overrides, len(sites))
        loaded = replace(loaded, config=terms.for_own_code(loaded.config))
        config, launch = loaded.config, loaded.config.launch
        group, device = start_site(launch.threads, launch.device, launch.backend, launch.interface, launch.timeout)
        model = SiteModel(self.module, sites, self._prepare(config, group, device, sites))
        if config.training.initial_weights is not None:
            model.first |= initial_model(config.training.initial_weights, model.layout, model.first)
        for notice in loaded.notices:
            logger.info(f"note: {notice}")
        folder = RunFolder(Path(config.run.directory or unused_directory(str(config.run.name))))
        folder.claim(resume=config.training.resume == "auto")
        stop = StopRequest().listen()
        with closing(SitesRun(loaded, folder, stop, own_code=(names, model))) as run:
            run.run()
        return run.completed or not stop

    def _sites(self, data: Any, validation: Any) -> tuple[list[str], list[UserData]]:
        """Returns the sites' names and data. Named sites are sorted, as those of a real run are."""
        if not isinstance(data, list | tuple | Mapping) or not data:
            raise UserError("without join=LINE, federate() simulates, and needs a list with the data of each site")
        keys: list[Any] = sorted(data, key=str) if isinstance(data, Mapping) else list(range(len(data)))
        if validation is not None and not _has_keys(validation, keys):
            raise UserError(
                f"validation must be a {type(data).__name__} like data, with an entry for each of the {len(keys)} sites"
            )
        sites = [self._site_data(data[key], None if validation is None else validation[key], f"[{key!r}]") for key in keys]
        return [str(key) if isinstance(data, Mapping) else f"site {key}" for key in keys], sites


def _warn_of_repeats(section: FederatedConfig, samples: int) -> None:
    """Warns if the study, which replaces a Trainer's own epochs, makes very many of them at this site."""
    rounds = section.rounds * section.cohort_size / section.clients
    fix = "the study sets the run's length, and not the Trainer. Add data, or ask the owner for fewer rounds or local steps"
    warn_of_repeats(rounds * section.local_steps * section.batch_size, samples, fix)


def _hashes_of(constants: Mapping[str, torch.Tensor], personal: Sequence[str]) -> dict[str, str]:
    return running_hashes({name: each for name, each in constants.items() if not is_among(name, personal)})


def _inside(model: Any) -> Any:
    """Returns the module in a wrapper of torch.compile, DDP or ``DataParallel``; None if it is no wrapper."""
    if isinstance(model, DistributedDataParallel | nn.DataParallel):
        return model.module
    return vars(model).get("_modules", {}).get("_orig_mod") if isinstance(model, nn.Module) else None


def _has_keys(validation: Any, keys: list[Any]) -> bool:
    if isinstance(validation, Mapping):
        return validation.keys() == set(keys)
    return isinstance(validation, list | tuple) and list(range(len(validation))) == keys


def _with_defaults(overrides: Sequence[str], defaults: Sequence[str]) -> list[str]:
    given = [each.partition("=")[0] for each in overrides]
    return [*overrides, *(each for each in defaults if not any(each.startswith((f"{key}=", f"{key}.")) for key in given))]


def _study(path: str | os.PathLike[str] | None, overrides: Sequence[str], num_sites: int) -> LoadedConfig:
    """Loads the study of a simulation. Unless it says otherwise, it has as many clients as there are sites."""
    if path is not None and not isinstance(path, str | os.PathLike):
        raise UserError('study must name a YAML file. Single settings go into overrides, such as ["federated.rounds=20"]')
    with TemporaryDirectory() as place:
        if path is None:
            (path := Path(place, "study.yaml")).write_text(json.dumps({"federated": {}}))
        defaults = [f"federated.clients={num_sites}"] * (read_file(path).get(("federated", "clients")) is None)
        loaded = load_config(path, _with_defaults(overrides, defaults))
    check(loaded, has_own_code=True)
    assert loaded.config.federated is not None
    if (clients := loaded.config.federated.clients) != num_sites:
        raise UserError(f"the study has federated.clients={clients}, and data has {num_sites} sites: make them the same")
    if loaded.origin("partition"):
        raise UserError("federate() is given each site's data, so the section partition would be ignored: remove it")
    return loaded


def _approve(published: str) -> None:
    if not published:
        raise UserError("this is a private run of training scripts, and no federated one: pass the line to attach(join=LINE)")
    if terms.sections_with_code(published):
        raise UserError("this run's study names a model or data: give the line to `disttrain join`, or ask the owner for a study "
                        "that has only the section federated")  # fmt: skip
    if unknown := [name for name in named_modules(published) if name not in sys.modules]:
        raise UserError(f"the run's study names code in the module {unknown[0]!a:.100}, which was not run: if you trust it, get "
                        "it from the owner, and import it before federate()")  # fmt: skip


@contextmanager
def _as_it_was(module: nn.Module) -> Iterator[None]:
    """Context in which the module trains. It restores its modes, the script's random generators, and the signal handlers.

    A module that is in training mode already keeps the modes of its parts, such as a BatchNorm that the user has frozen.
    """
    is_main = threading.current_thread() is threading.main_thread()
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS if is_main}
    states = torch.get_rng_state(), random.getstate(), np.random.get_state()
    try:
        with ExitStack() as modes, torch.enable_grad():
            if not module.training:
                modes.enter_context(training_mode(module, True))
            yield
    finally:
        module.zero_grad()
        torch.set_rng_state(states[0])
        random.setstate(states[1])
        np.random.set_state(states[2])
        for number, handler in handlers.items():
            signal.signal(number, handler)
