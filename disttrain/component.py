"""The base class of every component's config, and the registries that find its class by the name in a config file.

A component (optimizer, strategy, model, data set …) owns its config: a frozen pydantic model beside the class it builds, with a
``name`` of its own. Registering the config makes the name usable in files, on the command line and by third parties:

    @optimizers.register
    class LionConfig(OptimizerConfig):
        name: Literal["lion"] = "lion"
        lr: float = Field(1e-4, gt=0)
        def build(self, module): ...

A component can hold others. Such a field has their base class as its type, which accepts every registered class. The field's
default says which class is meant if a config gives settings without a name:

    compressor: Compressor = Int8()

This file also parses two kinds of values: sizes, durations and rates as people write them (``25MiB``, ``50ms``,
``100mbit``), and import paths of the user's own code (``"package.module:attribute"``). Every ``parse`` function raises a
ValueError that says what is expected.
"""

from __future__ import annotations

import difflib
import gc
import importlib
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, ClassVar, Generic, Self, TypeVar, get_args

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    PlainSerializer,
    ValidationError,
    ValidationInfo,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import CoreSchema, PydanticCustomError, core_schema


class UserError(ValueError):
    """A mistake by the user. It is reported as one clear message without a traceback, with exit code 2."""


class AlreadyReported(Exception):
    """A mistake by the user that has been reported already."""


@contextmanager
def users_mistakes(about: str = "") -> Iterator[None]:
    """Turns a ValueError or TypeError into a UserError that begins with ``about``, where settings may not fit together."""
    try:
        yield
    except (ValueError, TypeError) as error:
        raise UserError(f"{about}{error}") from error


class Config(BaseModel):
    """Frozen settings. Unknown keys are refused, and values are never converted from another type."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, validate_default=True)
    removed: ClassVar[Mapping[str, str]] = {}
    """Settings of earlier versions, and what to do instead; a config that still has one is told so."""

    @model_validator(mode="after")
    def _check_settings(self) -> Self:
        self.check_settings()
        return self

    def check_settings(self) -> None:
        """Raises ValueError if settings that are valid by themselves do not fit together."""


class ComponentConfig(Config):
    """The config of a replaceable component; a subclass sets ``name: Literal["its name"] = "its name"``.

    A class whose ``name`` has no default is a base. Validating a config as a base gives an instance of the registered class that
    it names.
    """

    name: str
    registry: ClassVar[Registry[Any]]

    @classmethod
    def choices(cls) -> list[type[ComponentConfig]]:
        """The classes that a field of this type can hold."""
        return [cls.registry[name] for name in cls.registry.names()] if cls.model_fields["name"].is_required() else [cls]

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        is_base = cls.model_fields["name"].is_required()
        return core_schema.with_info_plain_validator_function(cls._chosen) if is_base else handler(source)

    @classmethod
    def _chosen(cls, value: Any, info: ValidationInfo) -> Self:
        if isinstance(value, cls):
            return value
        if not isinstance(value, dict):
            example = f", such as {{name: {value}}}" if isinstance(value, str) else ""
            raise ValueError(f"must be a section of keys and values{example}")
        chosen: type[Self] = cls.registry.find(value.get("name"))
        # JSON has no tuples, so pydantic accepts lists there. For Python values, a strict config demands the exact type.
        return chosen.model_validate_json(json.dumps(value)) if info.mode == "json" else chosen.model_validate(value)


C = TypeVar("C", bound=ComponentConfig)


class Registry(Generic[C]):
    """The classes with a common ``base`` that a config can choose by name; ``kind`` is the word for one of them in messages."""

    def __init__(self, base: type[C], kind: str, removed: Mapping[str, str] | None = None) -> None:
        self.kind = kind
        self._removed = removed or {}  # the names of earlier versions, and what to do instead
        self._classes: dict[str, type[C]] = {}
        base.registry = self

    def register(self, config_class: type[C]) -> type[C]:
        name = config_class.model_fields["name"].default
        if not isinstance(name, str):
            raise TypeError(f'{config_class.__name__} needs a name: `name: Literal["my_{self.kind}"] = "my_{self.kind}"`')
        taken = self._classes.setdefault(name, config_class)
        if taken.__qualname__ != config_class.__qualname__ or taken.__module__ != config_class.__module__:
            raise ValueError(f"{self.kind}.name={name} is registered already, by {taken.__module__}.{taken.__qualname__}")
        self._classes[name] = config_class  # replaces the same class if its module was reloaded
        return config_class

    def names(self) -> list[str]:
        return sorted(self._classes)

    def find(self, name: object) -> type[C]:
        """The class with that name. Raises a ValidationError if there is none; it lists the existing names."""
        if name in self.names():
            return self._classes[str(name)]
        message = f'unknown {self.kind} "{name}"; {did_you_mean(str(name), self.names())}registered: {", ".join(self.names())}'
        if instead := self._removed.get(str(name)):
            message = f"{name} no longer exists; {instead}"
        problem = "missing" if name is None else PydanticCustomError("unknown_name", "{message}", {"message": message})
        raise ValidationError.from_exception_data(self.kind, [{"type": problem, "loc": ("name",), "input": name}])

    def __getitem__(self, name: str) -> type[C]:
        return self._classes[name]


def classes_at(path: tuple[str | int, ...], tree: Any, model: type[BaseModel]) -> list[type[BaseModel]]:
    """The classes that the section at ``path`` may have. Its name says which, or else the field's default."""
    classes, fields, node = [model], list[FieldInfo](), tree
    for part in path:
        node = node[part] if holds(node, part) else None
        if isinstance(part, str):
            fields = [found.model_fields[part] for found in classes if part in found.model_fields]
            classes = [found for field in fields for found in _models_in(field.annotation)]
        written = node.get("name") if isinstance(node, dict) else None
        names = [written] if written else [getattr(field.default, "name", None) for field in fields]
        classes = [found for found in classes if getattr(found.model_fields.get("name"), "default", None) in names] or classes
    return classes


def holds(node: Any, part: str | int) -> bool:
    return part in node if isinstance(node, dict) else isinstance(node, list) and isinstance(part, int) and part < len(node)


def _models_in(annotation: Any) -> Iterator[type[BaseModel]]:
    """Every model that a type such as ``tuple[A | B, ...] | None`` mentions."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield from annotation.choices() if issubclass(annotation, ComponentConfig) else [annotation]
    for argument in get_args(annotation):
        yield from _models_in(argument)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """A question to put before a list of known words; empty if none resembles ``word`` or, as ``lr``, has its initials."""
    known, initials = list(known), "".join(part[:1] for part in word.split("_"))
    near = difflib.get_close_matches(word, known, n=1) or [initials] * (len(initials) > 1 and initials in known)
    return f'did you mean "{near[0]}"? ' if near else ""


def preload(*modules: str) -> None:
    """Imports modules without the garbage collector, which would spend a third of the time on torch's lasting objects."""
    if not sys.modules.keys() >= set(modules):
        gc.disable()
        for module in modules:
            importlib.import_module(module)
        gc.freeze()
        gc.enable()


def resolve(path: str) -> Any:
    """The object that ``path`` names; ``"package.module:Class.method"`` reaches inside a class. A ValueError says why not."""
    module_name, _, attributes = path.partition(":")
    if not all(part.isidentifier() for part in f"{module_name}.{attributes}".split(".")):
        before, dot, last = path.rpartition(".")
        hint = f", here probably '{before}:{last}'" if dot and ":" not in path else ""
        raise ValueError(f"{path!r} is not an import path; write 'package.module:attribute'{hint}")
    try:
        found: Any = importlib.import_module(module_name)
    except Exception as error:  # a user's module may raise anything while it is imported
        reason = f"{type(error).__name__}: {error}"
        raise ValueError(f"{path!r}: the module {module_name} cannot be imported ({reason})") from error
    owner = module_name
    for attribute in attributes.split("."):
        if not hasattr(found, attribute):
            public = [name for name in dir(found) if not name.startswith("_")]
            known = did_you_mean(attribute, public).strip() or f"it has {', '.join(public[:12] + ['…'] * (len(public) > 12))}"
            raise ValueError(f"{path!r}: {owner} has no {attribute!r}; {known}")
        found, owner = getattr(found, attribute), f"{owner}{'.' if ':' in owner else ':'}{attribute}"
    return found


class Imported(Config):
    """The common part of configs that call the user's own code."""

    target: str
    """The class or function to call, as "package.module:name"."""
    arguments: dict[str, Any] = Field(default_factory=dict)
    """Arguments for it, by name."""

    def all_arguments(self, offered: Mapping[str, Any]) -> dict[str, Any]:
        """The ``arguments``, and those ``offered`` that the target has parameters for."""
        parameters = inspect.signature(resolve(self.target)).parameters
        return {name: value for name, value in offered.items() if name in parameters} | self.arguments

    def check_call(self, offered: Mapping[str, Any], needed: str) -> None:
        """Raises a ValueError unless the target is a callable (``needed`` says of what kind) that accepts these arguments."""
        found = resolve(self.target)
        if not callable(found):
            raise ValueError(f"{self.target!r} is a {type(found).__name__}; it must be {needed}")
        signature = inspect.signature(found)
        try:
            signature.bind(**self.all_arguments(offered))
        except TypeError as error:
            raise ValueError(f"arguments do not fit {self.target}: {error}; it takes {signature}") from error


Units = Mapping[str, Decimal]
"""The factor of each unit. If two units give equally short texts, the first one is used."""

SIZES: Units = {
    **{unit: Decimal(1000**power) for power, unit in enumerate(("B", "kB", "MB", "GB", "TB"))},
    **{unit: Decimal(1024**power) for power, unit in enumerate(("KiB", "MiB", "GiB", "TiB"), 1)},
    "KB": Decimal(1000),  # a common spelling of kB
}
DURATIONS: Units = {"s": Decimal(1), "ms": Decimal("0.001"), "us": Decimal("0.000001"), "min": Decimal(60), "h": Decimal(3600)}
BIT_RATES: Units = {"kbit": Decimal(1000), "mbit": Decimal(1000**2), "gbit": Decimal(1000**3)}  # as tc(8) writes them


def parse_size(text: str) -> int:
    """Parses a size such as ``25MiB`` or ``64kB`` to bytes. Lower-case ``b`` is refused, because it may mean bits."""
    size = _parse(text, SIZES, "a size such as 25MiB, 64kB or a number of bytes")
    if size % 1:
        raise ValueError("must be a whole number of bytes")
    return int(size)


def parse_duration(text: str) -> float:
    return float(_parse(text, DURATIONS, "a duration such as 50ms, 300s or 5min"))


def parse_bit_rate(text: str) -> int:
    """Parses a rate such as ``100mbit`` or ``2.5gbit`` to bits per second. Units are decimal; bytes per second are refused."""
    rate = _parse(text, BIT_RATES, "a bit rate such as 100mbit, 2.5gbit or 500kbit")
    if rate % 1 or not rate:
        raise ValueError("must be a whole number of bits per second, more than 0")
    return int(rate)


def _parse(text: str, units: Units, expected: str) -> Decimal:
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([A-Za-z]+)", text.strip(), re.ASCII)
    if match is None or match[2] not in units:
        raise ValueError(f"must be {expected}; known units: {', '.join(units)}")
    return Decimal(match[1]) * units[match[2]]


def _format(value: float, units: Units) -> str:
    """The shortest text that reads back as exactly ``value``."""
    number = Decimal(repr(value))
    amounts = {unit: number / factor for unit, factor in units.items()}
    exact = [f"{amount.normalize():f}{unit}" for unit, amount in amounts.items() if amount * units[unit] == number]
    return min(exact, key=len)


format_size, format_duration, format_bit_rate = (partial(_format, units=units) for units in (SIZES, DURATIONS, BIT_RATES))


def _reading(parse: Callable[[str], Any]) -> BeforeValidator:
    return BeforeValidator(lambda value: parse(value) if isinstance(value, str) else value)


Size = Annotated[int, Field(ge=0, lt=2**63), _reading(parse_size), PlainSerializer(format_size, when_used="json")]
"""Bytes: an int in code, ``25MiB`` or a whole number in a file."""

Duration = Annotated[float, Field(ge=0), _reading(parse_duration), PlainSerializer(format_duration, when_used="json")]
"""Seconds: a float in code, ``50ms`` or a number in a file."""

BitRate = Annotated[int, Field(gt=0), _reading(parse_bit_rate), PlainSerializer(format_bit_rate, when_used="json")]
"""Bits per second: an int in code, ``10mbit`` in a file."""
