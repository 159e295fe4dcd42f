"""Formats numbers and units for the lines that a run prints."""

from rich.filesize import decimal

OWN_LOSS = "own"
"""The unit of a run whose loss is a user's function, and whose records count samples."""


def counted_things(unit: str | None) -> str:
    """Returns the word for what a record's ``tokens`` counts: "samples" in classification, and "tokens" for tokens or bytes."""
    return "samples" if unit in ("sample", OWN_LOSS) else "tokens"


def nats_per(unit: str | None) -> str:
    """Returns the unit of a loss, such as "nats per byte"; empty if it is not known."""
    return f"nats per {unit}" if unit and unit != OWN_LOSS else ""


def readable_seconds(seconds: float) -> str:
    """Formats ``3725`` as ``1h02m``, and ``65`` as ``1m05s``."""
    whole = round(seconds)
    if whole >= 3600:
        return f"{whole // 3600}h{whole % 3600 // 60:02d}m"
    return f"{whole // 60}m{whole % 60:02d}s" if whole >= 60 else f"{whole}s"


def format_metric(value: float | str, form: str, unit: str = "") -> str:
    """Formats a metric, with its unit. A metric that a script has given as text is returned unchanged."""
    return value if isinstance(value, str) else f"{value:{form}}{unit}"


def readable_bytes(count: float) -> str:
    return decimal(round(count))


def counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"
