"""Values of user-chosen types as JSON: msgspec's types natively, pydantic models and paths by hooks.

A `TypedDecoder` is built once per annotation, at decoration time, and refuses types that JSON cannot become.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from pathlib import PurePath
from typing import Any, Final, cast

import msgspec
from msgspec import inspect as msgspec_inspect

from flowfabric.client import mending, models
from flowfabric.contract import payloads
from flowfabric.contract.errors import Misuse
from flowfabric.contract.field_types import plain
from flowfabric.payloads.files import has_files, with_files


def _by_text(kind: Any, value: Any) -> Any:
    return kind.fromisoformat(kind.isoformat(value))


_TO_BASE_TYPE: Final[dict[type, Callable[[Any], Any]]] = {
    str: lambda value: plain(str(value)),  # `str` alone leaves Django's `SafeString` as it is
    int: int,
    float: float,
    Decimal: Decimal,
    bytes: bytes,
    timedelta: timedelta.__pos__,
    **{kind: partial(_by_text, kind) for kind in (datetime, date, time)},
}
"""msgspec takes none of their subclasses, such as those of pandas, Pendulum and freezegun."""


def _decode_hook(kind: type, value: Any) -> Any:
    if kind is object:
        return value
    model = models.as_model(kind)
    if model is not None:
        return _read_model(model, value)
    if isinstance(value, str):
        return kind.fromisoformat(value) if issubclass(kind, date) else kind(value)
    raise ValueError(f"Expected `str`, got `{type(value).__name__}`")


def _read_model(model: type[models.Model], plain: Any) -> Any:
    """Validate plain values as a model, also in the form that it writes. Raises ValueError with the wrong path."""
    try:
        value = model.model_validate_json(msgspec.json.encode(models.as_read(model, plain)))
        return mending.mend(model, value, lambda: plain)
    except ValueError as error:
        if models.is_error(error):
            raise ValueError(models.message_of(error)) from error
        raise


def _encode_hook(value: Any, *, whole: bool = False) -> Any:
    if models.as_model(type(value)) is not None:
        if whole:
            mending.check_loaded(value)
        return msgspec.Raw(models.write(value, whole=whole))
    if isinstance(value, PurePath):
        return str(value)
    kind: type = value.__class__
    if kind.__module__ == "numpy" and kind.__name__.startswith(("bool", "int", "uint", "float")):
        return value.item()  # no array: a list would silently calculate otherwise
    convert = next((each for base, each in _TO_BASE_TYPE.items() if issubclass(kind, base)), None)
    if convert is None:
        raise TypeError(
            f"{type(value).__name__} has no JSON form: use builtins, a dataclass, a msgspec Struct or a pydantic model"
        )
    found = convert(value)
    if whole and _has_changed(value, found):
        raise TypeError(
            f"this {type(value).__name__} would be stored as another value: convert it to {type(found).__name__} first"
        )
    return found


def _encode_set_fields(value: Any) -> Any:
    is_model = models.as_model(type(value)) is not None
    return msgspec.Raw(models.write_set_fields(value)) if is_model else _encode_hook(value)


def _has_changed(value: Any, found: Any) -> bool:
    """Say whether a conversion has lost something, as of a masked text, of nanoseconds or of `pandas.NaT`."""
    if getattr(found, "tzinfo", None) is not None:
        # In an hour that comes twice, times of two zones are never equal.
        return bool(found.replace(tzinfo=None) != value.replace(tzinfo=None))
    return isinstance(found, str | date | timedelta) and bool(found != value)


_OTHER_VERSION: Final = re.compile(
    r"unknown field|missing required field|Invalid (enum )?value|got `null`|`array` of (at (least|most) )?length \d"
)
_OTHER_VERSION_PYDANTIC: Final = frozenset(
    {"enum", "extra_forbidden", "literal_error", "missing", "union_tag_invalid", "union_tag_not_found"}
)
_ENCODER: Final = msgspec.json.Encoder(enc_hook=_encode_hook)
_WHOLE_ENCODER: Final = msgspec.json.Encoder(enc_hook=partial(_encode_hook, whole=True))
_SET_FIELDS_ENCODER: Final = msgspec.json.Encoder(enc_hook=_encode_set_fields)


def encode_json(value: object, *, whole: bool = False) -> bytes:
    """Encode a value as JSON.

    Raises: ValueError when it has no JSON form; with `whole`, also when a pydantic model leaves something out, as it
    does with secrets. That is right for values that are only displayed.
    """
    try:
        return payloads.encode_json(value, _WHOLE_ENCODER if whole else _ENCODER)
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        raise ValueError(str(error)) from error


def is_of_another_version(error: BaseException | None) -> bool:
    """Say whether a decoder refused a value for what another version of a type may have.

    That is a name, an enum member, a position in a tuple, or null. A value of a wrong type is a mistake.
    """
    while error is not None:
        if isinstance(error, msgspec.ValidationError) and _OTHER_VERSION.search(str(error)):
            return True
        if models.is_error(error):
            found: list[dict[str, Any]] = cast("Any", error).errors(include_url=False)
            return any(entry["type"] in _OTHER_VERSION_PYDANTIC or entry["input"] is None for entry in found)
        error = error.__cause__
    return False


class TypedDecoder:
    """Decodes JSON into one annotated type, strictly: a string is not a number."""

    __slots__ = ("_adapter", "_annotation", "_decoder", "_lacks_defaults", "has_models")

    def __init__(self, annotation: Any, what: str) -> None:
        """Build a decoder for `annotation`; `what` names its place in messages (`argument path of task f`).

        Raises: Misuse when values of this type cannot come from JSON.
        """
        self._annotation: Any = annotation
        self._adapter: Any = None
        self._decoder: Any = None
        self._lacks_defaults: bool = False
        self.has_models: bool = True
        """Whether pydantic decodes a part of the type."""
        try:
            self._decoder = msgspec.json.Decoder(annotation, dec_hook=_decode_hook)
            nodes = [*_nodes_in(annotation)]
        except (TypeError, NameError) as error:
            self._adapter = models.adapter_of(annotation)
            if self._adapter is None:
                raise Misuse(f"{what}: {error}") from error
            return
        classes = [node.cls for node in nodes if isinstance(node, msgspec_inspect.CustomType)]
        fields = (field for node in nodes for field in getattr(node, "fields", ()))
        self._lacks_defaults = any(mending.is_field(field.default) for field in fields)
        self.has_models = any(map(models.as_model, classes))
        if (foreign := next(filter(_is_foreign, classes), None)) is not None:
            raise Misuse(
                f"{what}: {foreign.__name__} cannot be decoded from JSON. Use builtins, a dataclass, a msgspec "
                "Struct, a TypedDict, an Enum or a pydantic model; what tasks share comes from `ctx.resource`"
            )

    @property
    def annotation(self) -> Any:
        """The type."""
        return self._annotation

    @property
    def is_pydantics(self) -> bool:
        """Whether only pydantic understands the type, so that it cannot be part of a larger decoder."""
        return self._adapter is not None

    def decode(self, data: bytes | msgspec.Raw) -> Any:
        """Decode, or raise ValueError with the path of the field that is wrong."""
        try:
            if self._adapter is not None:
                return self._decode_by_adapter(bytes(data))
            value = self._decoder.decode(data)
            if self._lacks_defaults:
                mending.fill_defaults(value)
            return with_files(value) if has_files(data) else value
        except RecursionError as error:
            raise ValueError("nested too deeply") from error
        except ValueError as error:
            if models.is_error(error):
                raise ValueError(models.message_of(error)) from error
            raise

    def _decode_by_adapter(self, data: bytes) -> Any:
        kind, read = self._annotation, data
        if models.has_renamed(kind):
            read = msgspec.json.encode(models.as_read(kind, msgspec.json.decode(data)))
        return mending.mend(
            self._adapter, self._adapter.validate_json(read), lambda: msgspec.json.decode(data)
        )

    def decode_result(self, data: bytes) -> Any:
        """Do the same for a value that the program itself has returned. Its library may not have validated it."""
        try:
            return self.decode(data)
        except ValueError:
            if (unchecked := models.construct(self._annotation, data)) is None:
                raise
            return unchecked

    def keep_unset(self, value: object, data: bytes) -> bytes:
        """Shorten the JSON of a value so that unset fields of its models are decoded as unset, not as set to None.

        Partial updates depend on that, and so do clients of language models that send an answer back. The JSON stays
        whole if the decoded value would differ, as it does for a model in a `dict[str, Any]`.
        """
        if self.has_models and b"null" in data:
            with suppress(Exception):  # validators, serializers and comparisons are the user's code
                shorter = _SET_FIELDS_ENCODER.encode(value)
                if len(shorter) < len(data) and self.decode_result(shorter) == self.decode_result(data):
                    return shorter
        return data


def _is_foreign(kind: type) -> bool:
    """Say whether no hook can decode a class."""
    return kind is not object and models.as_model(kind) is None and not issubclass(kind, PurePath | date)


def _nodes_in(annotation: Any) -> Iterator[Any]:
    """Yield all nodes of msgspec's description of a type."""
    seen: set[int] = set()
    waiting: list[Any] = [msgspec_inspect.type_info(annotation)]
    while waiting:
        node = waiting.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        yield node
        waiting.extend(_children(node))


def _children(node: Any) -> list[Any]:
    """Return the type nodes directly inside a node of msgspec's description of a type."""
    found: list[Any] = []
    for name in ("item_type", "key_type", "value_type"):
        child = getattr(node, name, None)
        if child is not None:
            found.append(child)
    found.extend(getattr(node, "item_types", ()))
    found.extend(getattr(node, "types", ()))
    found.extend(field.type for field in getattr(node, "fields", ()))
    return found
