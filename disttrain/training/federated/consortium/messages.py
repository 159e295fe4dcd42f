"""The objects that a federated run has in addition to those of ``hub/protocol/messages.py``.

The owner writes::

    model                 ModelSpec      hashes of the owner's model, with which sites compare theirs
    parts                 ModelParts     its tensors, for a site with another model. It may be missing
    call/K                Call           K = 0, 1, 2, ...: asks sites for their replies. A round may have several
    round/R/mean/C-TAG/I  bytes          what ``Downlink`` makes of round R
    snapshot/N/head       SnapshotHead   answers notice N, of a site that cannot replay the rounds that it has missed
    snapshot/N/R/I        bytes          the vectors that sites hold after round R
    result/R/I            bytes          the model after the last round, for sites that come too late for it
    site/to/W/size        SiteSize       for worker W alone: the size that its site had before, if that was another

Worker W writes, for the owner alone::

    site/from/W/size          SiteSize       its number of training samples
    site/from/W/changes       DataChanges    if its site's data have ever changed
    site/from/W/parts         ModelParts     the tensors of a model that the owner cannot build, until the run has ``parts``
    site/from/W/model/I       bytes          if a call asks for it: the first weights of a model that the owner cannot build
    site/from/W/model/layout  ModelLayout    the tensors in these weights, written after them
    round/R/from/W/metrics    SiteMetrics    before a reply: what its latest validation has measured besides the loss
    site/from/W/metrics/R     SiteMetrics    the same for the last call

Record R closes the federated round R − 1, counted from 0. One more record collects the last validations, and has ``stop_at``.
"""

import hashlib
import math
from contextlib import suppress
from typing import Annotated, Self

import torch
from pydantic import Field, FiniteFloat, NonNegativeInt, PositiveInt, model_validator
from torch import Tensor

from disttrain.federated.work import Vectors
from disttrain.hub.protocol import pieces
from disttrain.hub.protocol.connection import Cancelled, Condition, Connection, never
from disttrain.hub.protocol.messages import Mean, SiteName, WireMessage
from disttrain.hub.protocol.pieces import Streams
from disttrain.hub.store.base import MAX_OBJECT_BYTES, Damaged
from disttrain.tasks.data.base import ClassificationTask, PairTask, Task, TokenTask

LARGEST_SIZE = 2**22
"""Bounds a vocabulary, a sequence or a sample that a site names."""
MOST_METRICS = 32
METRIC_NAME = r"[A-Za-z0-9_][A-Za-z0-9_./@-]{0,63}"
Digest = Annotated[str, Field(pattern="^[0-9a-f]{0,64}$")]


class SiteOffer(WireMessage):
    """The text of a site's notice ``ready``, which describes its model."""

    task: TokenTask | ClassificationTask | None = None
    """The task of its data, for which the owner builds the config's model. None if the site has code of its own."""
    has_pairs: bool = False
    shapes: Digest = ""
    """A hash of the names and shapes of what the sites share."""
    base: Digest = ""
    """A hash of the frozen weights."""

    @classmethod
    def of(cls, task: Task | None, shapes: str = "", base: str = "") -> Self:
        return cls(task=task, has_pairs=isinstance(task, PairTask), shapes=shapes, base=base)

    @model_validator(mode="after")
    def _is_bounded(self) -> Self:
        shapes = [each if isinstance(each, tuple) else (each,) for each in (vars(self.task) if self.task else {}).values()]
        if not all(min(shape, default=1) > 0 and math.prod(shape) <= LARGEST_SIZE for shape in shapes):
            raise ValueError(f"the data's sizes must be from 1 to {LARGEST_SIZE:,} in a federated run, got {self.task}")
        return self

    @property
    def model_key(self) -> tuple[bool, str, str]:
        """A key that is equal for sites with the same model. Their tasks may differ, as in the length of a sequence."""
        return self.task is None, self.shapes, self.base

    def as_task(self) -> Task | None:
        return PairTask(**vars(self.task)) if self.has_pairs and isinstance(self.task, TokenTask) else self.task


class ModelSpec(WireMessage):
    """The run's model: the offer that has decided it, and its hashes as the owner has them."""

    offer: SiteOffer
    shapes: str
    base: str

    def misfit(self, offer: SiteOffer, difference: str = "") -> str:
        """Returns why a site with this offer cannot take part; empty if it can. ``difference`` names a tensor that differs."""
        if self.offer.task is None and offer.task is not None:
            return "the sites of this run bring their own model: pass the line to disttrain.federate() in a script"
        if self.offer.task is not None and offer.task is None:
            return "the sites of this run train the model of its config: give the line to `disttrain join`"
        if (offer.shapes, offer.base) == (self.shapes, self.base):
            return ""
        if offer.shapes != self.shapes:
            what = "trained parameters have other shapes or names"
            own = "the other sites' architecture, and freeze the same layers; comparing print(model) with theirs may help"
            if "averaged only" in difference:
                own += ". If only some sites' data change that tensor at first, the owner can name it under federated.moving"
        else:
            what = "frozen weights differ"
            own = "the other sites' pretrained weights. The owner can name a site's own buffers under federated.personal"
        fix = "the owner's model and tokenizer" if offer.task else own
        where = f" ({difference})" if difference else ""
        return f"this site's model is not the run's: its {what}{where}. Use {fix}"


class SiteSize(WireMessage):
    samples: int = Field(0, ge=0, le=2**40)
    """0 under differential privacy, which hides the number."""


class DataChanges(WireMessage):
    count: int = Field(0, ge=0, le=2**40)
    """The times that a site has come back with other data, as far as its folder shows."""


class SiteMetrics(WireMessage):
    values: dict[Annotated[str, Field(pattern=f"^{METRIC_NAME}$")], FiniteFloat] = Field(default={}, max_length=MOST_METRICS)


def own_folder(worker: int) -> str:
    return f"site/from/{worker}/"


def name_of_metrics(worker: int, round: int, is_last: bool) -> str:
    """Returns the name of a worker's ``SiteMetrics``. All but the last are deleted with their round."""
    return f"{own_folder(worker)}metrics/{round}" if is_last else f"round/{round}/from/{worker}/metrics"


class Call(WireMessage):
    """The owner's request to some sites to train for a round, and to reply."""

    round: PositiveInt
    """The number of the record that will close the round."""
    asked: tuple[NonNegativeInt, ...]
    """The workers that are to reply, by their numbers in the log."""
    sites: tuple[SiteName, ...]
    """A site's index here is its number as a client: first the founders by name, then the others as they came."""
    counted: dict[int, int] = Field(default_factory=dict)
    """The last round in which each client has counted."""
    authors: dict[int, int] = Field(default_factory=dict)
    """The worker that each client was in that round, as far as that is known."""
    held: str
    """The digest of the vectors that sites must hold now."""
    is_last: bool = False
    """Whether the call only asks for validations."""
    wants_model: bool = False
    """Whether the call only asks for the first weights, before the first round."""
    lone_rounds: NonNegativeInt = 0
    """In the last call, the rounds that one site has made alone."""

    @property
    def step(self) -> int:
        """The number of federated rounds that are complete once the call's round has closed."""
        return self.round - self.is_last


def digest_of(vectors: Vectors) -> str:
    digest = hashlib.sha256()
    for name in sorted(vectors):
        digest.update(vectors[name].contiguous().numpy().data)
    return digest.hexdigest()[:32]


def folder_of(round: int, mean: Mean) -> str:
    return f"round/{round}/mean/{mean.by}-{mean.tag}/"


def upload(streams: Streams, folder: str, payload: Tensor, head: bytes = b"", unless: Condition = never) -> bool:
    """Stores a tensor in pieces, and returns whether all are up."""
    return pieces.upload(streams, folder, payload.contiguous().view(torch.uint8).flatten().numpy().data, unless, head).wait()


def put(connection: Connection, name: str, data: bytes, unless: Condition) -> None:
    """Stores a small object. A full hub may never take it, so the attempts end once ``unless`` holds."""
    with suppress(Cancelled):
        connection.create(name, data, unless)


def put_if_it_fits(connection: Connection, name: str, message: WireMessage, unless: Condition) -> None:
    """Stores a message without which the run can do, unless it is too large for one object."""
    data = message.encode()
    if len(data) <= MAX_OBJECT_BYTES:
        put(connection, name, data, unless)


def download(streams: Streams, folder: str, size: int, is_of_a_site: bool = False) -> Tensor | None:
    """Returns uint8 ``[size]``; None if a piece has been deleted, or if a site has written a damaged one."""

    def fetch(number: int, _: int) -> bytes | None:
        with suppress(Damaged):
            return streams.connection.get(f"{folder}{number}", may_be_damaged=is_of_a_site)
        return None

    data = pieces.download(streams, size, fetch)
    return None if data is None else torch.frombuffer(data, dtype=torch.uint8)
