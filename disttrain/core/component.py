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
"""

from __future__ import annotations

import inspect
import json
import os
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from typing import Annotated, Any, ClassVar, Generic, Self, TypeVar, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    ValidationError,
    ValidationInfo,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from disttrain.core.errors import did_you_mean
from disttrain.core.import_path import resolve


def _as_path(text: str) -> str:
    if text == "None":
        raise ValueError("may mean no path, which is written null, or a folder of that name, which is written ./None")
    return os.path.expanduser(text)


PathText = Annotated[str, Field(min_length=1), AfterValidator(_as_path)]
"""A setting that names a file or folder; ``~`` is the user's home."""


class Config(BaseModel):
    """Frozen settings. Unknown keys are refused, and values are never converted from another type."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, validate_default=True)

    @model_validator(mode="after")
    def _check_settings(self) -> Self:
        self.check_settings()
        return self

    def check_settings(self) -> None:
        """Raises ValueError if settings that are valid by themselves do not fit together."""

    @classmethod
    def setting_for(cls, key: str, tree: Mapping[str, Any]) -> str:
        """Returns the setting that another tool calls ``key``, for the message about that key in ``tree``; empty if none."""
        return ""


class ComponentConfig(Config):
    """The config of a replaceable component; a subclass sets ``name: Literal["its name"] = "its name"``.

    A class whose ``name`` has no default is a base. Validating a config as a base gives an instance of the registered class that
    it names.
    """

    name: str
    registry: ClassVar[Registry[Any]]
    lasting: ClassVar[tuple[str, ...]] = ()
    """Settings that stay together when the command line changes ``name`` to another class that lists them too."""

    @classmethod
    def choices(cls) -> list[type[ComponentConfig]]:
        """The classes that a field of this type can hold."""
        if cls.model_fields["name"].is_required():  # a base
            return [cls.registry[name] for name in cls.registry.names()]
        return [cls]

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        """Tells pydantic how to validate a field of this type: a base by :meth:`_chosen`, and any other class as usual."""
        is_base = cls.model_fields["name"].is_required()
        return core_schema.with_info_plain_validator_function(cls._chosen) if is_base else handler(source)

    @classmethod
    def _chosen(cls, value: Any, info: ValidationInfo) -> Self:
        """Validates the value of a field whose type is this base, as the class that the value names."""
        if isinstance(value, cls):
            return value
        if not isinstance(value, dict):
            example = f", such as {{name: {value}}}" if isinstance(value, str) else ""
            raise ValueError(f"must be a section of keys and values{example}")
        value = cls.registry.without_alias(value)
        chosen: type[Self] = cls.registry.find(value.get("name"))
        # JSON has no tuples, so pydantic accepts lists there. For Python values, a strict config demands the exact type.
        return chosen.model_validate_json(json.dumps(value)) if info.mode == "json" else chosen.model_validate(value)


C = TypeVar("C", bound=ComponentConfig)


class Registry(Generic[C]):
    """The classes with a common ``base`` that a config can choose by name; ``kind`` is the word for one of them in messages.

    Attributes:
        hints: returns advice for an unknown name that belongs to another setting; empty if there is none.
        modules: for names whose classes are imported only when they are chosen, the module that registers each.
        aliases: for each further name of a class, the settings that it stands for, with the class's own name.
    """

    def __init__(self, base: type[C], kind: str) -> None:
        self.kind = kind
        self._classes: dict[str, type[C]] = {}
        self.hints: Callable[[str], str] = lambda name: ""
        self.modules: dict[str, str] = {}
        self.aliases: dict[str, dict[str, Any]] = {}
        base.registry = self

    def register(self, config_class: type[C]) -> type[C]:
        """Adds a class under its ``name``, as a decorator. Raises a ValueError if another class has that name."""
        name = config_class.model_fields["name"].default
        if not isinstance(name, str):
            raise TypeError(f'{config_class.__name__} needs a name: `name: Literal["my_{self.kind}"] = "my_{self.kind}"`')
        if name in self.modules and self.modules[name] != config_class.__module__:
            import_module(self.modules[name])  # so that the name is found to be taken
        taken = self._classes.setdefault(name, config_class)
        if taken.__qualname__ != config_class.__qualname__ or taken.__module__ != config_class.__module__:
            raise ValueError(f"{self.kind}.name={name} is registered already, by {taken.__module__}.{taken.__qualname__}")
        self._classes[name] = config_class  # replaces the same class if its module was reloaded
        return config_class

    def names(self) -> list[str]:
        return sorted(self._classes.keys() | self.modules.keys())

    def without_alias(self, section: dict[str, Any]) -> dict[str, Any]:
        """Returns a section with its class's own name. The settings that it has win over those of an alias."""
        meant = self.aliases.get(str(section.get("name")))
        return section if meant is None else meant | section | {"name": meant["name"]}

    def find(self, name: object) -> type[C]:
        """The class with that name. Raises a ValidationError if there is none; it lists the existing names."""
        if name in self.names():
            return self[str(name)]
        message = f'unknown {self.kind} "{name}"; {did_you_mean(str(name), self.names())}registered: {", ".join(self.names())}'
        hint = self.hints(str(name))
        if hint:
            message = f'unknown {self.kind} "{name}": {hint}'
        problem = "missing" if name is None else PydanticCustomError("unknown_name", "{message}", {"message": message})
        raise ValidationError.from_exception_data(self.kind, [{"type": problem, "loc": ("name",), "input": name}])

    def __getitem__(self, name: str) -> type[C]:
        if name not in self._classes:
            import_module(self.modules[name])
        return self._classes[name]


def classes_at(path: tuple[str | int, ...], tree: Any, model: type[BaseModel]) -> list[type[BaseModel]]:
    """Returns the config classes that the section at ``path`` of the raw settings ``tree`` may have, starting from ``model``.

    The section's ``name`` selects among them, or else the name of the field's default.
    """
    classes = [model]
    fields: list[FieldInfo] = []
    node = tree
    for part in path:
        node = node[part] if holds(node, part) else None
        written_name = node.get("name") if isinstance(node, dict) else None
        if isinstance(part, str):  # an index into a list keeps the list's field and classes
            fields = [cls.model_fields[part] for cls in classes if part in cls.model_fields]
            classes = [cls for field in fields for cls in _models_in(field.annotation, written_name)]
        names = [written_name] if written_name else [getattr(field.default, "name", None) for field in fields]
        selected = [cls for cls in classes if getattr(cls.model_fields.get("name"), "default", None) in names]
        if selected:
            classes = selected
    return classes


def holds(node: Any, part: str | int) -> bool:
    """Whether a dict has the key ``part``, or a list has that index."""
    if isinstance(node, dict):
        return part in node
    return isinstance(node, list) and isinstance(part, int) and part < len(node)


def _models_in(annotation: Any, name: object = None) -> Iterator[type[BaseModel]]:
    """Every model that a type such as ``tuple[A | B, ...] | None`` mentions. A known ``name`` selects one of a registry."""
    if isinstance(annotation, type) and issubclass(annotation, ComponentConfig):
        is_base = annotation.model_fields["name"].is_required()
        if is_base and name in annotation.registry.names():
            yield annotation.registry.find(name)  # this imports none of the others
        else:
            yield from annotation.choices()
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from _models_in(argument, name)


class Imported(Config):
    """The common part of configs that call the user's own code."""

    target: str
    """The class or function to call, as "package.module:name"."""
    arguments: dict[str, Any] = Field(default_factory=dict)
    """Arguments for it, by name."""

    def all_arguments(self, offered: Mapping[str, Any]) -> dict[str, Any]:
        """Returns ``arguments``, plus each ``offered`` argument for which the target has a parameter."""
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
