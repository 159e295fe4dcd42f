"""Accepts values that people type, but that YAML reads as the wrong type for their setting: ``1_000``, ``yes``, ``None``.

A value is reinterpreted only after its setting has refused it. So ``1_000`` and ``no`` stay text where text is wanted.
"""

import re
from contextlib import suppress
from typing import Any

from pydantic import FiniteFloat, TypeAdapter, ValidationError

NUMBERS = ("int_type", "float_type")
"""The types of pydantic's errors for a value that should be a number."""
ONE_COMMA = re.compile(r"([-+]?[0-9]+),([0-9]+)")
THOUSANDS = re.compile(r"([0-9]{1,9}) ?k", re.IGNORECASE)


def meant(kind: str, value: Any) -> Any:
    """Returns what ``value`` was meant to be, after pydantic has refused it with the error type ``kind``; else ``value``."""
    if not isinstance(value, str):
        return value
    if kind in NUMBERS and value == "None":
        return None
    if kind in (*NUMBERS, "bool_type"):
        wanted = bool if kind == "bool_type" else int if value.lstrip("+-").replace("_", "").isdigit() else FiniteFloat
        with suppress(ValidationError):
            return TypeAdapter(wanted).validate_python(value)
    if kind in ("list_type", "tuple_type") and "," not in value:
        return [value]
    return value


def advice(kind: str, value: Any) -> str:
    """Returns what to write in place of a refused number, with both meanings if it has two; empty if there is nothing to say."""
    if kind == "int_type" and isinstance(value, float) and value.is_integer() and 1 <= value < 1000:
        return f"; {value:.3f} may mean {value:.0f} or {1000 * value:.0f}: write it without a point"
    if kind not in NUMBERS or not isinstance(value, str):
        return ""
    if match := ONE_COMMA.fullmatch(value):
        whole, rest = match.groups()
        if len(rest) == 3 and whole.strip("+-0"):
            return f"; {value} may mean {whole}{rest} or {whole}.{rest}: write one of these"
        return f"; write {whole}.{rest}, with a point"
    if match := THOUSANDS.fullmatch(value):
        return f"; {value} may mean {1000 * int(match[1])} or {1024 * int(match[1])}: write one of these"
    return "; write it without spaces or commas, as 1000000 or 1_000_000" if re.match(r"[0-9]+\W[0-9]{3}", value) else ""
