"""The run's model as an owner or a site has it: built from the config, or, if the sites have code of their own, sent by one."""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import nn

from disttrain.config import RunConfig
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.formatting import OWN_LOSS
from disttrain.core.frozen_base import leave_out_frozen, left_out, running_hashes_of_base
from disttrain.core.log import logger
from disttrain.core.random import seed_model
from disttrain.federated.model_layout import ModelLayout, concatenated, divided_like, model_in, size_of
from disttrain.federated.work import Vectors
from disttrain.hub.protocol.connection import Condition
from disttrain.hub.protocol.pieces import Streams
from disttrain.routes.fsdp2.building import build_sharded, mesh_of
from disttrain.simulation.in_process import first_model
from disttrain.tasks.data.base import ClassificationTask, Task
from disttrain.training.federated.clients.site_data import CorpusData
from disttrain.training.federated.clients.site_files import WeightsFile, layout_of, vectors_of
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.consortium.messages import ModelSpec, SiteOffer, download, own_folder, put, upload
from disttrain.training.federated.consortium.model_parts import ModelParts
from disttrain.training.federated.consortium.site_list import SiteList
from disttrain.worlds.shard_group import BaseShardGroup, ShardGroup


@dataclass(frozen=True)
class RunModel:
    """``first`` has the first vectors that all sites share. ``unit`` is what the loss is the mean over.

    ``frozen`` has the ``running_hashes`` of the frozen tensors. An owner who has no module lacks them.
    """

    spec: ModelSpec
    file: WeightsFile
    first: Vectors
    name: str
    description: str
    unit: str | None = None
    frozen: Mapping[str, str] | None = None

    @classmethod
    def of_a_config(cls, config: RunConfig, module: nn.Module, layout: ModelLayout, task: Task, unit: str | None) -> "RunModel":
        frozen = running_hashes_of_base(module, left_out(module))  # before the file, which then needs no pass of its own
        file, first = WeightsFile.of_a_config(module, layout), model_in(vectors_of(module, layout))
        offer = SiteOffer.of(task, layout.common.digest, file.base_hash)
        return cls(spec_of(offer), file, first, type(module).__name__, config.model.description, unit, frozen)

    @classmethod
    def of_own_code(cls, offer: SiteOffer, layout: ModelLayout, first: Vectors, name: str = "the sites' own") -> "RunModel":
        return cls(spec_of(offer), WeightsFile(layout), model_in(first), name, name, OWN_LOSS)

    @property
    def has_own_code(self) -> bool:
        return self.spec.offer.task is None

    @property
    def parts(self) -> ModelParts:
        return ModelParts(layout=self.file.layout.common, frozen=None if self.frozen is None else dict(self.frozen))

    @property
    def units_per_sample(self) -> int:
        """Converts samples to the tokens that a record counts."""
        return task.units_per_sample if (task := self.spec.offer.as_task()) else 1

    @property
    def line(self) -> str:
        return f"{self.description}, {len(self.first['x']):,} trainable parameters"


def spec_of(offer: SiteOffer) -> ModelSpec:
    return ModelSpec(offer=offer, shapes=offer.shapes, base=offer.base)


def built_by_the_owner(config: RunConfig, task: Task) -> RunModel:
    assert config.federated is not None
    with users_mistakes():
        module = first_model(config, task)
        unit = config.objective.unit("sample" if isinstance(task, ClassificationTask) else "token")
        return RunModel.of_a_config(config, module, layout_of(module, config.federated), task, unit)


def built_at_a_site(config: RunConfig, group: BaseShardGroup, device: torch.device, rounds: int) -> tuple[SiteModel, RunModel]:
    """Loads the data and the model that a config names. All of the site's processes must call it."""
    config.check_data()
    with users_mistakes():
        corpus = config.build_corpus()
        config.objective.check(corpus.task)
        if group.any(group.from_leader(lambda: corpus.fingerprint) != corpus.fingerprint):
            raise UserError("the processes of this site have different data: give their hosts the same files and tokenizer")
        module = (
            _sharded(config, corpus.task, group, device) if config.is_sharded else first_model(config, corpus.task).to(device)
        )
        data = CorpusData(corpus, config.objective.begin(module))
        model = SiteModel(module, [data], config, group)
        return model, RunModel.of_a_config(config, module, model.layout, corpus.task, data.unit)


def _sharded(config: RunConfig, task: Task, group: BaseShardGroup, device: torch.device) -> nn.Module:
    def build() -> nn.Module:
        module = config.model.build(task)
        config.freeze(module)
        return module

    seed_model(config.training.seed)
    module = build_sharded(build, mesh_of(device), sharing_processes(group).group)
    config.load_initial_weights(module)
    leave_out_frozen(module)
    return module


def sharing_processes(group: BaseShardGroup) -> ShardGroup:
    if not isinstance(group, ShardGroup):
        raise UserError(
            "training.sharding=fsdp divides the model among a site's processes: start several by torchrun, or remove it"
        )
    return group


# --- the first weights of the sites' own model -----------------------------------------------------------------------------


def send_first_weights(streams: Streams, worker: int, model: RunModel, unless: Condition) -> None:
    folder = f"{own_folder(worker)}model/"
    if upload(streams, folder, concatenated(model.first), unless=unless):
        put(streams.connection, f"{folder}layout", model.file.layout.common.encode(), unless)


def empty_vectors(layout: ModelLayout) -> dict[str, torch.Tensor]:
    return {name: torch.zeros(size_of(entries), dtype=layout.dtype) for name, entries in layout.entries.items()}


def received_model(streams: Streams, site_list: SiteList, worker: int, offer: SiteOffer) -> RunModel | None:
    """Returns the model that a worker has sent; None while its upload goes on. Raises a ValueError if it is unusable."""
    if (layout := site_list.read(ModelLayout, worker, "model/layout")) is None:
        return None
    if layout.digest != offer.shapes:
        raise ValueError("are of another model")
    like, folder = empty_vectors(layout), f"{own_folder(worker)}model/"
    payload = download(streams, folder, sum(each.nbytes for each in like.values()), is_of_a_site=True)
    if payload is None or not all(each.isfinite().all() for each in divided_like(like, payload).values()):
        raise ValueError("are incomplete, or not finite")
    logger.info(f"the run begins with the weights of site {site_list.name_of(worker)}")
    return RunModel.of_own_code(offer, layout, divided_like(like, payload))
