"""The wire format: every object that workers write into the store, and its name. All but the pieces are JSON.

::

    terms                       RunTerms       what `disttrain new-run` was told, for whoever starts the run
    attempt/K                   empty          a restart: from now on, the names listed below begin with again/K/
    run                         RunSpec        once, by whoever starts the run
    start/TOPIC                 SharedMetadata the metadata that the first workers have exchanged, for newcomers to compare
    notice/K                    Notice         K = 0, 1, 2, ...: a worker comes, is ready, or has gone
    summary/J                   Summary        stands for at least the first 32 × (J + 1) notices
    successor                   text           the join line of the standby (``heir``) that continues an abandoned run
    round/R/from/W/head         Contribution   R = 1, 2, 3, ...: worker W's part in round R; then a newline and piece 0
    round/R/from/W/I            bytes          I = 1, 2, 3, ...: piece I of its payload
    round/R/alive/W/K           Meeting        a heartbeat of worker W while round R stays open: see ``Meeting``
    round/R/alive/cC/K          empty          a heartbeat of coordinator C, which has the number of its notice
    round/R/mean/C/I            bytes          I = 0, 1, 2, ...: piece I of the mean that coordinator C has made
    recipe/DIGEST               CodecSpec      how a coordinator decodes the payloads whose averaging requests name it
    record/R                    Record         closes round R; a hub keeps only a sample of the old ones
    aside/NAME/from/W/...                      a side-channel exchange: as a round, for numbers that do not enter the model
    agreed/NAME                 Record         closes that exchange
    snapshot/R/head             SnapshotHead   the state that record R has asked for; R = 0: the one before the first round
    snapshot/R/I                bytes          its piece I; deflated if that is shorter
    figures/R-DIGEST            PrivateMetrics in a private run, the sites' metrics that record R leaves out

``hub/averaging/robust_means.py`` adds ``averaging/``, `results.py` the result of a private run, and a federated run the objects
of ``training/federated/consortium/messages.py``.
In a private run, what a site writes into start/, recipe/ and snapshot/R/ has from/W/ before its last part.
"""

import hashlib
import re
from typing import Annotated, Any, Literal, NamedTuple, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, FiniteFloat, NonNegativeInt, PositiveInt, ValidationError

from disttrain.hub.store.base import Refused

PROTOCOL = 9
"""The version of these messages and of their rules."""
READABLE = (2, 3, 4, 5, 6, 7, 8, PROTOCOL)
"""Earlier versions lack only fields that have defaults. Their runs can be read, but their workers could not read ours."""
NAME = r"[\p{L}\p{N}_][\p{L}\p{M}\p{N}_.@-]{0,63}"
"""The form of a site's name: letters, marks and digits of any alphabet. Only pydantic reads this syntax, and ``re`` does not."""
INLINE_BYTES = 512
"""A payload up to this size has no pieces. It is inlined in its contribution, and so in the record."""


def printable(text: str) -> str:
    """Returns text from another host, with spaces in place of terminal control and text direction characters."""
    return text if text.isprintable() else "".join(each if each.isprintable() else " " for each in text)


SiteName = Annotated[str, Field(pattern=f"^({NAME})?$")]
PlainText = Annotated[str, AfterValidator(printable)]
"""Sanitized text. A record's fields must not use it, since cleaning them would change the record's digest."""


class WireMessage(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_bytes="base64", val_json_bytes="base64")

    def encode(self) -> bytes:
        return self.model_dump_json(exclude_defaults=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        try:
            return cls.model_validate_json(data)
        except ValidationError:
            what = re.sub("(?<=[a-z])(?=[A-Z])", " ", cls.__name__.removeprefix("Run")).lower()
            raise Refused(f"the run's {what} cannot be read: install the same version of disttrain on all hosts") from None

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.encode()).hexdigest()[:32]


class RunTerms(WireMessage):
    """The options of ``disttrain new-run``. ``least`` is ``--min-workers``."""

    least: PositiveInt = 1


class RunSpec(WireMessage):
    """The fixed settings of a run. Its first workers, the *founders*, have the numbers from 0, and share one ``place``.

    A place is a random token that is equal for workers that write to the same run folder.
    """

    protocol: int
    founders: NonNegativeInt
    place: str
    host: PlainText
    config: str = ""
    """The YAML that ``disttrain join`` runs; empty if every site has a script of its own."""
    least: PositiveInt = 1
    """``--min-workers``: no round closes with fewer. Paused workers count, as do newcomers whose snapshot waits for it."""
    stops: bool = False
    """Whether the run stops once no worker of the first host is left."""
    serves_hub: bool = False
    """Whether the first host serves the hub, which then ends with it."""
    names: tuple[SiteName, ...] = ()
    """The founders' names as sites."""
    claim: str = ""
    """The token of the file lock on the founders' name (`hub/site_names.py`): see ``Notice.claim``."""
    start: NonNegativeInt = 0
    """The rounds that a federated run has made in earlier logs. This log's first record has the next number."""


class SharedMetadata(WireMessage):
    everybody: list[dict[str, Any]]


class Notice(WireMessage):
    """News about one worker. The next record takes it into account.

    - hello: a new worker asks for a number. It gets the next one after the founders and all earlier hellos.
      If it ``replaces`` a worker, it is that one's site again: see `sites.py`.
    - load: it needs a snapshot, and nobody should wait for it.
    - pause: its loop makes no steps for now, because it evaluates, say. Nobody should wait for it.
    - ready: it has caught up, and the others should wait for it again.
    - silent: a side-channel exchange has waited for it in vain, so nobody should do so again. Another worker posts this.
    - gone: its process has ended before the run, for the reason in ``text``.
    - done: it has reached the run's end, or the step at which all have agreed to stop.
    - halt: it has stopped the whole run, without time to agree on a step.
    - call, here: a process asks whether the worker whose number is in ``text`` still lives, and that one answers.
    - heir: a host offers to continue the run if the hub is gone, under the join line in ``text``.
    - abandoned: the launcher that served the hub has died. Its own host says so, and no worker trains on.
    - stop: somebody on the host in ``text`` asks all sites to save and stop.
    - coordinates: a coordinator on the host in ``text`` closes the rounds from now on. It has this notice's number.
    - resigns: the coordinator whose number is in ``text`` closes no more rounds.
    - void: stands for a notice to which a site of a private run had no right.
    """

    kind: Literal[
        "hello", "load", "pause", "ready", "gone", "done", "halt", "call", "here", "heir", "abandoned",
        "stop", "coordinates", "resigns", "void", "silent",
    ]  # fmt: skip
    nonce: str
    """Lets the author recognize its own notice, if the store's answer was lost."""
    worker: NonNegativeInt | None = None
    text: PlainText = ""
    """A hello's host, or a reason. That is never an error's own text, which may quote a site's data."""
    place: str = ""
    """In a hello: equal for workers that write to the same folder."""
    name: SiteName = ""
    replaces: NonNegativeInt | None = None
    claim: str = ""
    """In a hello: equal only for workers that cannot live at the same time, because they need the same lock."""


class Summary(WireMessage):
    """Replaces a run's first ``count`` notices. ``kept`` has the notices that still matter, by number and in order."""

    count: NonNegativeInt = 0
    kept: dict[int, Notice] = {}


class Meeting(WireMessage):
    """The position of a side-channel exchange: in or after ``step``, and after ``call`` earlier exchanges there.

    A worker that trains on while rounds are late sends in its heartbeats the earliest exchange to which it may still come. The
    others then stop waiting for it in earlier exchanges. All other heartbeats are empty.
    """

    step: NonNegativeInt = 0
    is_after: bool = False
    call: NonNegativeInt = 0

    def follows(self, other: "Meeting") -> bool:
        return (self.step, self.is_after, self.call) > (other.step, other.is_after, other.call)


class Validation(WireMessage):
    """A site's latest loss on its own held-out data. ``samples`` is 0 before the first, and on data that all sites share."""

    step: NonNegativeInt
    samples: NonNegativeInt
    loss: float | None = None
    is_enough: bool = False
    """Whether the site would stop early, given this loss."""


class Progress(WireMessage):
    """A worker's progress since the last round. It is piggybacked on the payload."""

    steps: NonNegativeInt = 0
    tokens: NonNegativeInt = 0
    loss: float | None = None
    wish: Literal["stop", "finish"] | None = None
    lag: NonNegativeInt = 0
    """The number of ticks after this round by which every worker has read the round's record."""
    anchor: tuple[float, float] | None = None
    """A checksum of the worker's anchor: the norm and the sum of some entries, which are the same entries for all."""
    effort: Annotated[tuple[NonNegativeInt, ...], Field(max_length=6)] | None = None
    """A measurement of the worker's speed, in some rounds: see ``worlds/timer.py``."""
    fragment: NonNegativeInt | None = None
    """The fragment of the delta, if the payload is a delta."""
    is_long: bool = False
    """Whether the delta has the steps of several rounds: see ``strategies/backlog.py``."""
    has_changed: bool = False
    """Whether the worker's work has changed, or it has lost its EF21 or EControl estimate: see
    ``compression/feedback/estimates.py``."""
    may_be_late: bool = False
    """Whether the next delta has this one's work too, if the round closes without it."""
    span: NonNegativeInt = 0
    """The optimizer's steps that are in this payload."""
    norm: float | None = None
    """The norm of the delta, if the payload does not show that and it is finite."""
    non_finite: NonNegativeInt = 0
    """The worker's steps so far that have changed nothing, because their gradients were not finite."""
    epochs: float | None = None
    """How often the worker goes through its own data in the whole run."""
    rates: tuple[FiniteFloat, ...] | None = None
    """The next step's learning rates and momenta, if the payload is a gradient: see ``driver/optimizers/learning_rates.py``."""
    clip_norm: Annotated[FiniteFloat, Field(gt=0)] | None = None
    """The norm to which the worker's loop would have clipped this gradient: see ``driver/in_step/loops_clipping.py``."""
    validation: Validation | None = None


class CodecSpec(WireMessage):
    """The layout of a payload, by which a coordinator decodes it: see `hub/averaging/coordinator_mean.py`."""

    compressor: dict[str, Any] | None = None
    """The config of the compressor that has encoded the vectors. None: they are plain floats."""
    mean_compressor: dict[str, Any] | None = None
    """The config of the compressor for their mean; None for plain floats."""
    dtype: Literal["float16", "bfloat16", "float32", "float64"] = "float32"
    """The dtype of plain floats, and of the sum."""
    vectors: tuple[tuple[PositiveInt, NonNegativeInt], ...]
    """Pairs of (number of vectors, entries in each), in the payload's order."""
    columns: tuple[NonNegativeInt, ...] = ()
    """For each pair, the length of its vectors' rows; empty if the compressor treats all shapes alike."""
    has_work: bool = False
    """Whether the sender's weight in the mean follows the vectors, as a float64."""
    mean_bytes: NonNegativeInt


class AveragingRequest(WireMessage):
    """Asks the coordinator to close a round with a mean, and gives it the settings that only sites know."""

    recipe: Annotated[str, Field(pattern="^([0-9a-f]{32})?$")]
    """The digest of the payload's codec spec.

    In a private run, it is empty for a tiny payload that is no update. Such a payload is not averaged, and all sites see it.
    """
    scale: float | None = None
    """The norm of the model's weights, with a floor, from which the guards derive their bound; None: infinite."""
    leeway: float = 1.0
    """A factor that widens that bound."""
    shows_norm: bool = True
    """Whether the guards can measure the payload. Otherwise each sender reports its delta's norm."""
    state_bytes: NonNegativeInt = 0
    steps: NonNegativeInt = 0
    """The length of the whole run; 0 if it is unknown."""


class Mean(WireMessage):
    """A coordinator's mean of a round's payloads. Sites fetch it in their place."""

    by: NonNegativeInt
    size: NonNegativeInt
    work: tuple[float, ...] | None = None
    """The contributors' weights in the mean, in their order and relative to each other. None: they are equal."""
    tag: Annotated[str, Field(pattern="^([0-9a-f]{32})?$")] = ""
    """In a private run, a random part of the mean's name.

    So no site can find a mean whose record has lost the race to close the round. Two means of one round would reveal a delta.
    """
    effective: float | None = None
    """In a private run, all that sites learn of ``work``: 1 ÷ Σw² of its weights w, rounded. 0 if nobody has worked."""
    is_robust: bool = False
    """Whether it is not the plain mean: see ``hub/averaging/robust_means.py``."""


class Contribution(WireMessage):
    """One worker's part in a round: the metadata of its payload, and the payload itself if that is tiny."""

    worker: NonNegativeInt
    step: NonNegativeInt
    """The run's step, as far as this worker has come."""
    late: NonNegativeInt = 0
    """The steps that the worker has made while rounds were late."""
    size: NonNegativeInt
    inline: bytes = b""
    progress: Progress = Progress()
    order: AveragingRequest | None = None
    """The request to a coordinator. It is only in a head, never in a record."""
    snapshots: tuple[NonNegativeInt, ...] = ()
    """Only in a head: the snapshots that this worker has taken, by record. The round may wait for their loaders."""

    @property
    def tick(self) -> int:
        """The place of the round in the strategy's timetable. It is the same for all, as is ``size``."""
        return self.step - self.late

    def head(self, first_piece: bytes = b"") -> bytes:
        """Returns a payload's first object: this contribution and the first piece. So a small payload takes one request."""
        return b"\n".join([self.encode(), first_piece])

    @classmethod
    def from_head(cls, head: bytes) -> tuple[Self, bytes]:
        """Returns the contribution, and the first piece of its payload."""
        text, _, first_piece = head.partition(b"\n")
        return cls.decode(text), first_piece


class RefusedPayload(WireMessage):
    """A payload that has arrived and does not count. ``reason`` completes "its update is …"."""

    worker: NonNegativeInt
    step: NonNegativeInt
    late: NonNegativeInt = 0
    reason: Annotated[str, Field(pattern=r"^[ -~]{1,200}$")]


class TypicalNorm(NamedTuple):
    """The guards' history of a fragment: the typical ``norm`` of recent deltas of ``steps`` steps, and its ``peak`` so far."""

    norm: float
    steps: int
    peak: float


class Discarded(NamedTuple):
    """The steps whose work is lost because too few updates were sound or there, and the tick of the last one."""

    steps: int = 0
    until: int = 0


class Record(WireMessage):
    """The commit of a round, which names its contributors. The first record that is created for a round wins."""

    number: NonNegativeInt
    author: NonNegativeInt | None = 0
    """The worker that has written the record; None for a coordinator."""
    time: float = 0.0
    """Seconds since 1970 by the author's clock, for those who watch the run; 0 if unknown."""
    previous: str = ""
    """The digest of the record before."""
    contributions: tuple[Contribution, ...] = ()
    """The payloads that count, by their workers' numbers."""
    mean: Mean | None = None
    coordinator: NonNegativeInt | None = None
    """The coordinator that is to close the next round."""
    refused: tuple[RefusedPayload, ...] = ()
    """The payloads that a guard has left out. Their workers stay members."""
    usual: dict[int, TypicalNorm] = {}
    """The guards' history, by fragment."""
    members: tuple[NonNegativeInt, ...] = ()
    """The workers that the next round waits for, the longest-serving first."""
    notices: NonNegativeInt = 0
    """How many notices have been taken into account."""
    lost: dict[int, str] = {}
    """The workers that have lately ceased to be members, with the reason. ``rules.lost`` has them all."""
    late: dict[int, tuple[int, ...]] = {}
    """The members that have missed deadlines, each with the fragments that it has missed and not sent since."""
    loading: dict[int, int] = {}
    """The workers that are catching up from a snapshot, with the round that has ordered it."""
    paused: dict[int, int] = {}
    """The workers that make no steps for now, with the first round that has not waited for them."""
    snapshot_by: NonNegativeInt | None = None
    """The worker that is to write a snapshot, if this record orders one."""
    kept_from: PositiveInt = 1
    """The payloads of earlier rounds may have been deleted."""
    tokens: NonNegativeInt = 0
    """The tokens of all contributions so far."""
    discarded: Discarded = Discarded()
    """The total over all rounds so far."""
    held_out: dict[int, int] = {}
    """The validation samples of every site that has had some, by the site's number."""
    steps: NonNegativeInt = 0
    """The length of the whole run, if its author knows it."""
    stop_at: NonNegativeInt | None = None
    """The tick at which all workers stop."""
    finished: bool = False
    """Whether the run counts as finished at ``stop_at``."""

    @property
    def contributors(self) -> list[int]:
        return [each.worker for each in self.contributions]

    @property
    def is_withheld(self) -> bool:
        """Whether a private run's coordinator has shown no mean, because too few updates would be in it. Then none counts."""
        return self.mean is not None and not self.mean.size

    @property
    def senders(self) -> list[int]:
        """The workers whose payloads the others fetch."""
        return self.contributors if self.mean is None else []

    @property
    def replay_bytes(self) -> int:
        """The bytes that a worker fetches if it was not in the round."""
        return sum(each.size for each in self.contributions) if self.mean is None else self.mean.size

    @property
    def step(self) -> int:
        """The run's step: that of the contributor that has come furthest."""
        return max((each.step for each in self.contributions or self.refused), default=0)

    @property
    def tick(self) -> int:
        return next((each.step - each.late for each in self.contributions or self.refused), 0)

    @property
    def is_near_the_end(self) -> bool:
        """Whether only the last exchanges of a finished run are left."""
        return self.finished or 0 < self.steps <= self.step

    def refusal_of(self, worker: int) -> str:
        return next((each.reason for each in self.refused if each.worker == worker), "")

    @property
    def loss(self) -> float | None:
        """The mean of the contributors' losses, by their tokens if all have counted some."""
        parts = [(each.progress.loss, each.progress.tokens) for each in self.contributions if each.progress.loss is not None]
        if not all(tokens for _, tokens in parts):
            parts = [(loss, 1) for loss, _ in parts]
        return sum(loss * weight for loss, weight in parts) / sum(weight for _, weight in parts) if parts else None


class PrivateMetrics(WireMessage):
    """Encrypted records: the ``whole`` one for the owner, and each worker's part for its site."""

    whole: bytes
    sites: dict[int, bytes]


class SnapshotHead(WireMessage):
    after_round: NonNegativeInt
    size: NonNegativeInt
