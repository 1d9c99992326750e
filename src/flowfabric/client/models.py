"""pydantic models as arguments and results: what they write as JSON is what they read, or is refused.

pydantic is never imported from here: a value can only be one of its models after the user's code has imported it.
"""

from __future__ import annotations

import dataclasses
import sys
import types
import typing
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import Annotated, Any, Final, Protocol, cast

import msgspec

from flowfabric.contract import payloads

ROOT: Final = "\0root"
"""The name of a root model's only field in `written_fields`: it has none in JSON."""
SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
_MASK: Final = "**********"
"""Secrets are serialised as this text."""


class Model(Protocol):
    """The parts of a pydantic model that are used here."""

    model_config: dict[str, Any]
    model_fields: dict[str, Any]
    model_computed_fields: dict[str, Any]

    def model_dump(self, **options: Any) -> dict[str, Any]: ...

    def model_dump_json(self, **options: Any) -> str: ...

    @classmethod
    def model_validate_json(cls, json_data: bytes) -> Any: ...


def as_model(kind: Any) -> type[Model] | None:
    """Return a type as a model, if it is one."""
    pydantic = sys.modules.get("pydantic")
    if pydantic is not None and isinstance(kind, type) and issubclass(kind, pydantic.BaseModel):
        return cast("type[Model]", kind)
    return None


def fields_of(value: Any) -> Mapping[str, Any] | None:
    """Return the fields of an object that has declared some."""
    kind: Any = value.__class__
    if as_model(kind) is not None:
        # LiteLLM's models delete fields that are None.
        return {name: getattr(value, name, None) for name in kind.model_fields} | (value.model_extra or {})
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    elif hasattr(kind, "__attrs_attrs__"):
        names = [attribute.name for attribute in kind.__attrs_attrs__]
    else:
        return None
    return {name: getattr(value, name) for name in names if hasattr(value, name)}


def is_error(error: BaseException) -> bool:
    """Say whether pydantic refused a value."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(error, pydantic.ValidationError)


def message_of(error: Any) -> str:
    """Put pydantic's list of errors on one line, each with its path."""
    return "; ".join(
        f"{'.'.join(str(part) for part in entry['loc']) or 'value'}: {entry['msg']}"
        for entry in error.errors(include_url=False, include_input=False)
    )


def adapter_of(annotation: Any) -> Any:
    """Return what decodes a type that pydantic understands; None when it does not, or is not there."""
    pydantic = sys.modules.get("pydantic")
    if pydantic is None:
        return None
    try:
        return pydantic.TypeAdapter(annotation)
    except (
        pydantic.errors.PydanticUserError,
        pydantic.errors.PydanticUndefinedAnnotation,
        TypeError,
        NameError,
    ):
        return None


# Reading --------------------------------------------------------------------------------------------------------------


def construct(annotation: Any, data: bytes) -> Any:
    """Build a model without validation, if it has a way of its own for that and wrote these fields. Else return None.

    OpenAI's client builds its answers so: servers send values that their types do not list yet.
    """
    model: Any = as_model(annotation)
    if model is None or model.model_construct.__module__.startswith("pydantic."):
        return None
    value: Any = msgspec.json.decode(data)
    needed = {field.alias or name for name, field in model.model_fields.items() if field.is_required()}
    return model.model_construct(**value) if isinstance(value, dict) and needed <= {*value} else None


def as_read(annotation: Any, value: Any) -> Any:
    """Give what models have written, also inside of others and of containers, the names that they read."""
    model = as_model(annotation)
    if model is not None:
        return _as_model_reads(model, value) if _is_renamed(model) else value
    members = [member for member in typing.get_args(annotation) if member is not ...]
    origin = typing.get_origin(annotation)
    if origin is Annotated:
        return as_read(members[0], value)
    if origin in (typing.Union, types.UnionType):
        wrote = [member for member in members if _may_have_written(member, value)]
        return as_read(min(wrote, key=lambda member: as_model(member) is None), value) if wrote else value
    if isinstance(value, dict) and len(members) == 2:
        return {name: as_read(members[1], part) for name, part in cast("dict[str, Any]", value).items()}
    if isinstance(value, list) and members:
        parts = cast("list[Any]", value)
        kinds = members if len(members) == len(parts) else [members[0]] * len(parts)
        return [as_read(kind, part) for kind, part in zip(kinds, parts, strict=True)]
    return cast("Any", value)


def _as_model_reads(model: type[Model], value: Any) -> Any:
    names = _names(model)
    if names.root is not None:
        return as_read(names.root, value)
    if not isinstance(value, dict):
        return value
    given = cast("dict[str, Any]", value)
    read = {
        names.read_as.get(name, name): as_read(names.kinds.get(name, Any), part)
        for name, part in given.items()
        if name not in names.computed
    }
    # Somebody may have written the JSON by hand, with the names that are read.
    return read | {
        name: read.get(name, part) for name, part in given.items() if name in names.read_as.values()
    }


class _Names(msgspec.Struct, frozen=True):
    """The names of a model's fields."""

    read_as: Mapping[str, str]
    """Fields that are written under one name and read under another."""
    computed: frozenset[str]
    """Fields that are written, but as input would be refused or become extra ones."""
    kinds: Mapping[str, Any]
    """The annotations of its fields by the names that are written and read."""
    root: Any
    """The type of a root model's only field."""


@cache
def _names(model: type[Model]) -> _Names:
    read_as: dict[str, str] = {}
    kinds: dict[str, Any] = {}
    for name, field in model.model_fields.items():
        wanted = field.validation_alias
        if wanted is not None and not isinstance(wanted, str):  # several to choose from
            wanted = next((one for one in getattr(wanted, "choices", ()) if isinstance(one, str)), name)
        written = field.serialization_alias or name
        if written != (wanted or name):
            read_as[written] = wanted or name
        kinds[written] = kinds[wanted or name] = field.annotation
    computed = model.model_computed_fields if model.model_config.get("extra") in ("forbid", "allow") else {}
    return _Names(
        read_as=read_as,
        computed=frozenset(field.alias or name for name, field in computed.items()),
        kinds=kinds,
        root=kinds["root"] if getattr(model, "__pydantic_root_model__", False) else None,
    )


def has_renamed(annotation: Any) -> bool:
    """Say whether a type has models in it that write other names than they read."""
    model = as_model(annotation)
    return any(map(has_renamed, typing.get_args(annotation))) if model is None else _is_renamed(model)


@cache
def _is_renamed(model: type[Model]) -> bool:
    """Say whether a model, or one inside it, writes other names than it reads."""
    every = [cast("type[Model]", kind) for kind in (model, *_models_in(model))]
    return any(names.read_as or names.computed for names in map(_names, every))


def _may_have_written(annotation: Any, value: Any) -> bool:
    """Say whether a value looks as if a member of a union had written it: a model writes all its fields."""
    model = as_model(annotation)
    if model is None:
        kind = typing.get_origin(annotation)
        return isinstance(kind, type) and isinstance(value, dict) == issubclass(kind, Mapping)
    names = _names(model)
    if names.root is not None:
        return _may_have_written(names.root, value)
    fields = [
        field.serialization_alias or name for name, field in model.model_fields.items() if not field.exclude
    ]
    return isinstance(value, dict) and cast("dict[str, Any]", value).keys() >= set(fields)


# Writing --------------------------------------------------------------------------------------------------------------


def write(model: Model, *, whole: bool) -> bytes:
    """Write a model as JSON.

    pydantic's warnings are off: they quote values, and as errors they would lose a result. A field of another type
    than its annotation is written as it is, and checked by its reader.

    Raises: ValueError when it has no JSON form; with `whole`, also naming a field of which something would be missing.
    """
    try:
        text = model.model_dump_json(by_alias=True, warnings=False)
    except ValueError as error:
        is_of_bytes = "utf-8" in str(error) and "surrogates" not in str(error)
        hint = ': for bytes, set ser_json_bytes and val_json_bytes to "base64" in its model_config'
        raise ValueError(f"{type(model).__name__}: {error}{hint if is_of_bytes else ''}") from error
    if "null" in text and model.model_config.get("ser_json_inf_nan") != "strings":
        payloads.check_finite(model.model_dump(mode="json", warnings=False))
    if whole and _MASK in text:
        _check_secrets(model)
    if whole and any(kind.__subclasses__() for kind in _models_in(type(model))):
        _check_subclasses(model, text)
    return text.encode()


def has_unset(value: Any) -> bool:
    """Say whether a value is a model with fields that were never set."""
    kind = as_model(value.__class__)
    return kind is not None and not kind.model_fields.keys() <= value.model_fields_set


def write_set_fields(model: Model) -> bytes:
    """Write a model without the fields that were never set and have the default None."""
    return model.model_dump_json(by_alias=True, exclude=find_unset(model), warnings=False).encode()


def find_unset(value: Any) -> dict[Any, Any]:
    """Return such fields of all models in a value, as pydantic's `exclude` takes them."""
    kind, unset = as_model(value.__class__), set[str]()
    parts: Iterable[tuple[Any, object]]
    if getattr(kind, "__pydantic_root_model__", False):
        return find_unset(value.root)
    if kind is not None:
        parts, fields = cast("dict[str, Any]", vars(value)).items(), kind.model_fields
        unset = {name for name in fields.keys() - value.model_fields_set if fields[name].default is None}
    elif isinstance(value, dict):
        parts = cast("dict[Any, Any]", value).items()
    else:
        parts = enumerate(cast("list[Any]", value)) if isinstance(value, list | tuple) else ()
    return {
        place: found
        for place, part in parts
        if (found := place in unset if part is None else type(part) not in SCALARS and find_unset(part))
    }


def written_fields(model: Any) -> dict[str, Any]:
    """Return the fields of a model by their names in JSON; none if serializers of its own write them."""
    kind = model.__class__
    if kind.__pydantic_decorators__.field_serializers or kind.__pydantic_decorators__.model_serializers:
        return {}
    if kind.__pydantic_root_model__:
        return {ROOT: model.root}
    fields = kind.model_fields.items()
    named = {field.serialization_alias or name: getattr(model, name, None) for name, field in fields}
    return named | (model.model_extra or {})


def _check_secrets(model: Model) -> None:
    plain, objects = (
        model.model_dump(mode=mode, by_alias=True, warnings=False) for mode in ("json", "python")
    )
    for path, shown, value in _both(plain, objects, type(model).__name__):
        if shown == _MASK and hasattr(value, "get_secret_value"):
            raise ValueError(
                f"`{path}` is a secret, and would arrive as asterisks: pass a name under which the worker finds it. Or "
                "have a field_serializer reveal it: then it is stored readable"
            )


def _check_subclasses(model: Model, text: str) -> None:
    """Refuse a model in a field of its base class: the field writes what the base class knows."""
    try:
        whole = model.model_dump_json(by_alias=True, serialize_as_any=True, warnings=False)
    except ValueError:  # serializers of fields may not bear it, and then there is nothing to compare
        return
    if whole == text:
        return
    for path, written, value in _both(
        msgspec.json.decode(text), msgspec.json.decode(whole), type(model).__name__
    ):
        if isinstance(written, dict) and isinstance(value, dict):
            # Serializers leave out fields that are None, as that of LiteLLM's responses does.
            fields = cast("dict[str, Any]", value).items()
            missing = sorted(name for name, part in fields if name not in written and part is not None)
            if missing:
                raise ValueError(
                    f"`{path}` is of a subclass, and its field {missing[0]} would be missing: annotate `{path}` with "
                    "the subclass or a union, or with SerializeAsAny if readers need not get it back"
                )


def _both(left: Any, right: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Go through two plain values of one shape at once."""
    yield path, left, right
    if isinstance(left, dict) and isinstance(right, Mapping):
        other = cast("Mapping[Any, Any]", right)
        for name, part in cast("dict[Any, Any]", left).items():
            if name in other:
                yield from _both(part, other[name], f"{path}.{name}")
    elif isinstance(left, list) and isinstance(right, Collection) and not isinstance(right, str | bytes):
        for at, pair in enumerate(zip(cast("list[Any]", left), cast("Collection[Any]", right), strict=False)):
            yield from _both(*pair, f"{path}[{at}]")


@cache
def _models_in(model: type[Model]) -> tuple[type, ...]:
    """Return the models that fields of a model, and of models in it, are annotated with."""
    found: dict[type, None] = {}
    waiting = [field.annotation for field in model.model_fields.values()]
    while waiting:
        kind = waiting.pop()
        waiting += typing.get_args(kind)
        inner = as_model(kind)
        if inner is not None and kind not in found:
            found[kind] = None
            waiting += [field.annotation for field in inner.model_fields.values()]
    return tuple(found)
