"""Logs: structured, on standard error; text on a terminal, JSON lines otherwise.

Execution id, attempt and trace ids are bound as context variables around a handler, so every line logged inside it
carries them, also lines by the standard library's logging once `configure` was called. What must stay true: payloads,
tokens and secrets are never logged, so tracebacks show no values of variables; a program that did not ask for our
configuration finds our lines in its own standard logging, and never on its standard output.
"""

# structlog loads rich and pygments, which takes longer than most commands do: it is imported with the first line.
# ruff: noqa: PLC0415

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Generator, Mapping, MutableMapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, Literal

from flowfabric.telemetry.exception_texts import are_included, find_origins, format_origins
from flowfabric.telemetry.printable import printable

Level = Literal["debug", "info", "warning", "error"]
Format = Literal["auto", "text", "json"]

Processor = Callable[[Any, str, MutableMapping[str, Any]], MutableMapping[str, Any]]

LEVELS: Final[Mapping[str, int]] = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
TRACEBACK: Final = "traceback"
"""The field of a line that holds the traceback of an exception which was caught elsewhere."""
_TALKATIVE: Final = ("asyncio", "uvicorn", "aiohttp")
"""Libraries of ours whose ordinary lines say nothing that we do not say ourselves."""
_OF_THREAD: Final = threading.local()


def configure(level: Level = "info", style: Format = "auto", *, first: Processor | None = None) -> None:
    """Set up logging for a process of ours; a library user's own configuration is never touched without this call.

    Lines by the standard library's logging come out in the same form. `first` sees each line of ours before that.
    """
    import structlog

    as_text = style == "text" or (style == "auto" and sys.stderr.isatty())
    shared: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        _without_exception_texts,
        structlog.processors.format_exc_info,
    ]
    renderer: Any
    if as_text:
        shared.append(_for_people)
        renderer = structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
        )
    else:
        renderer = structlog.processors.JSONRenderer(sort_keys=False)
    structlog.configure(
        processors=[*([first] if first is not None else []), *shared, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        # One write a line: the processes of a worker share standard error.
        logger_factory=structlog.WriteLoggerFactory(file=_StandardError()),  # pyright: ignore[reportArgumentType]
        cache_logger_on_first_use=False,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
            foreign_pre_chain=[_add_origin, *shared],
        )
    )
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(LEVELS[level])
    for name in _TALKATIVE:
        logging.getLogger(name).setLevel(max(LEVELS[level], logging.WARNING))


class _StandardError:
    """Leaves out what cannot be written, to a full disk or a closed pipe: a line must not end the work it tells of."""

    def write(self, text: str) -> None:
        with suppress(OSError, ValueError):
            sys.stderr.write(text)

    def flush(self) -> None:
        with suppress(OSError, ValueError):
            sys.stderr.flush()


def get_logger(name: str, *, is_ours: bool = True) -> Any:
    """Return a structured logger that names its origin.

    Until structlog is configured, by `configure` or by the program, its lines go to the standard library's logging.
    A line of ours that cannot be written ends no work. With `is_ours` off, lines are the user's: they can name the
    place in the user's code that wrote them.
    """
    return _Logger(name, {}, is_ours=is_ours)


class _Logger:
    """Decides at each line where it goes, so that loggers made before the configuration follow it."""

    __slots__ = ("_is_ours", "_name", "_values")

    def __init__(self, name: str, values: Mapping[str, Any], *, is_ours: bool) -> None:
        self._name = name
        self._values = values
        self._is_ours = is_ours

    def bind(self, **values: Any) -> _Logger:
        """Return a logger whose lines carry these fields too."""
        return _Logger(self._name, {**self._values, **values}, is_ours=self._is_ours)

    def __getattr__(self, method: str) -> Any:
        import structlog

        if structlog.is_configured():
            found = getattr(structlog.get_logger(origin=self._name, **self._values), method)
        else:
            found = getattr(_standard(self._name).bind(**self._values), method)
        if not (self._is_ours and callable(found)):
            return found
        write = partial(_write_line, self._name, found)
        return partial(_write_later, write, method) if hasattr(_OF_THREAD, "writer") else write


@contextmanager
def without_waiting() -> Generator[None]:
    """Have another thread write our lines of this one: a full pipe or a paused terminal blocks its writer."""
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(1, "flowfabric-log") as _OF_THREAD.writer:
        try:
            yield
        finally:
            del _OF_THREAD.writer


def _write_later(write: Callable[..., Any], method: str, /, *arguments: Any, **values: Any) -> None:
    if values.get("exc_info", method == "exception") is True:
        values["exc_info"] = sys.exc_info()
    with suppress(RuntimeError):  # the interpreter is ending, or has no thread left
        _OF_THREAD.writer.submit(write, *arguments, **values)


def _write_line(name: str, method: Callable[..., Any], /, *arguments: Any, **values: Any) -> Any:
    """Log a line; where the program's own logging fails to, that must not end the work it tells of."""
    try:
        return method(*arguments, **values)
    except Exception:  # configurations are the program's own, and may raise anything
        with suppress(Exception):
            logging.getLogger(name).exception("a log line could not be written")
        return None


def _standard(name: str) -> Any:
    import structlog

    return structlog.wrap_logger(
        logging.getLogger(name),
        wrapper_class=structlog.stdlib.BoundLogger,
        processors=[
            structlog.stdlib.filter_by_level,
            structlog.contextvars.merge_contextvars,
            _without_exception_texts,
            structlog.processors.format_exc_info,
            _as_message,
        ],
    )


def _without_exception_texts(logger: Any, method: str, event: Any) -> Any:
    """Leave out the messages of a line's exception, if the setting says so."""
    if "exc_info" not in event or are_included():
        return event
    from structlog.processors import ExceptionRenderer

    if event.get("origin") == "asyncio":  # its further lines quote the exception
        event["event"] = event["event"].partition("\n")[0]
    return ExceptionRenderer(lambda exc_info: format_origins(find_origins(exc_info[1])))(
        logger, method, event
    )


def _for_people(_logger: Any, _method: str, event: Any) -> Any:
    """Have a traceback written as lines below its event, and no value steer the terminal."""
    if TRACEBACK in event:
        event["exception"] = event.pop(TRACEBACK).rstrip()
    for name, value in event.items():
        # The event is the program's own text, which may have colours.
        if isinstance(value, str) and name != "event":
            event[name] = printable(value)
    return event


def _as_message(logger: Any, method: str, event: Any) -> str:
    """Render an event for the standard library's logging: one line, and below it the traceback if it has one."""
    from structlog.processors import KeyValueRenderer

    lines = [printable(event.pop(name).rstrip()) for name in (TRACEBACK, "exception") if name in event]
    return "\n".join([str(KeyValueRenderer(key_order=["event"])(logger, method, event)), *lines])


def _add_origin(_logger: Any, _method: str, event: Any) -> Any:
    record: logging.LogRecord = event["_record"]
    event["origin"] = record.name
    return event
