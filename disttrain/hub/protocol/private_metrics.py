"""Keeps the sites' metrics, such as losses and token counts, out of a private run's records.

The metrics are in a separate object, in encrypted *boxes*. The owner's box has the whole record, and each site's box its own
part. The object's name has the digest of the public record alone, since a loss could be guessed from a digest that covers it.
"""

from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.messages import Contribution, PrivateMetrics, Progress, Record

PUBLIC = {"lag", "anchor", "fragment", "is_long", "has_changed"}
"""The fields of a site's progress that all need. They describe the timetable and the common model."""
OF_THE_STEP = ("rates", "clip_norm")
"""The fields with which all make a step. They take each from the first site that has sent it, so only that one is shown."""
NOT_SOUND = "not sound"
PADDED_BYTES = 1024
"""A box has a multiple of this length, which hides the number of digits in its metrics."""


def public(record: Record, keeps_inline: bool = False) -> Record:
    """Returns the record as all sites may see it."""
    first = {name: next((each for each in record.contributions if getattr(each.progress, name)), None) for name in OF_THE_STEP}

    def bare(part: Contribution) -> Contribution:
        progress = Progress(**part.progress.model_dump(include=PUBLIC | {name for name in OF_THE_STEP if first[name] is part}))
        return part.model_copy(update={"progress": progress, "order": None, "inline": part.inline if keeps_inline else b""})

    changes = {
        "contributions": tuple(map(bare, record.contributions)),
        "refused": tuple(each.model_copy(update={"reason": NOT_SOUND}) for each in record.refused),
        "mean": record.mean and record.mean.model_copy(update={"work": None}),
    }
    return record.model_copy(update=changes | {"usual": {}, "tokens": 0, "held_out": {}})


def set_apart(connection: Connection, record: Record, keeps_inline: bool = False) -> Record:
    """Stores a record's metrics apart, and returns the public record. The record of a run that is not private stays whole."""
    if (boxes := connection.store.boxes) is None:
        return record
    shown = public(record, keeps_inline)
    name = name_of(shown)
    parts = tuple(each.model_copy(update={"inline": b""}) for each in record.contributions)  # a delta is not kept for ever

    def box(reader: str, content: Record) -> bytes:
        data = content.encode()
        return boxes.box(f"{connection.folder}{reader}/{name}", data + b" " * (-len(data) % PADDED_BYTES))

    own = {each.worker: Record(number=record.number, contributions=(each,)) for each in parts}
    own |= {each.worker: Record(number=record.number, refused=(each,)) for each in record.refused}
    whole = box("owner", record.model_copy(update={"contributions": parts}))
    sites = {worker: box(f"site/to/{worker}", part) for worker, part in own.items()}
    connection.create(name, PrivateMetrics(whole=whole, sites=sites).encode())
    return shown


def restored(connection: Connection, record: Record) -> Record:
    """Returns a record with the metrics that this member can decrypt. The next record has the digest of the public one."""
    if (boxes := connection.store.boxes) is None or (data := connection.get(name := name_of(record))) is None:
        return record
    metrics = PrivateMetrics.decode(data)

    def unbox(reader: str, box: bytes) -> Record | None:
        content = connection.repeat(lambda: boxes.unbox(f"{connection.folder}{reader}/{name}", box))
        return None if content is None else Record.decode(content)

    if whole := unbox("owner", metrics.whole):
        return whole
    own = {worker: part for worker, box in metrics.sites.items() if (part := unbox(f"site/to/{worker}", box))}
    parts = tuple(own[each.worker].contributions[0] if each.worker in own else each for each in record.contributions)
    refused = tuple(own[each.worker].refused[0] if each.worker in own else each for each in record.refused)
    return record.model_copy(update={"contributions": parts, "refused": refused})


def name_of(record: Record) -> str:
    return f"figures/{record.number}-{record.digest}"
