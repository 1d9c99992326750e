"""`flowfabric serve` and `flowfabric worker`: the two kinds of processes of a deployment."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Annotated, Any, Final

from flowfabric.cli import output
from flowfabric.cli.command import COMMON_OPTIONS, Session, make
from flowfabric.cli.options import NamespaceName, argument, milliseconds, option
from flowfabric.contract.errors import Misuse

Reference = Annotated[str, argument("APP", "module:app, module, or a file such as app.py.")]
LEVELS: Final = "debug|info|warning|error"
FORMATS: Final = "auto|text|json"
PARTITIONED: Final = ("flow", "budget", "quota")


# serve ------------------------------------------------------------------------------------------------------------

SERVE_OPTIONS: Final[dict[str, tuple[str, str, str]]] = {
    # field: (option, its value, variable); the help comes from the server's table of variables
    "store": ("--store", "URL", "FF_STORE"),
    "listen": ("--listen", "HOST:PORT", "FF_LISTEN_ADDR"),
    "token_file": ("--token-file", "FILE", "FF_API_TOKEN_FILE"),
    "metrics_address": ("--metrics-listen", "HOST:PORT", "FF_METRICS_ADDR"),
    "cors_origins": ("--cors-origins", "LIST", "FF_CORS_ORIGINS"),
    "lanes": ("--queues", "LIST", "FF_LANES"),
    "stream_operations": ("--stream-operations", "NUMBER", "FF_MAX_CONCURRENT_STREAM_OPS"),
    "retention_ms": ("--retention-ms", "NUMBER", "FF_RETENTION_MS"),
    "require_durability": ("--require-durability", "memory|fsync|replicated", "FF_REQUIRE_DURABILITY"),
    "log_level": ("--log-level", LEVELS, "FF_LOG_LEVEL"),
    "log_format": ("--log-format", FORMATS, "FF_LOG_FORMAT"),
}


OpenDashboard = Annotated[bool, option("--open", "Open the dashboard in the browser.")]


def serve_command() -> Callable[..., None]:
    """Make the command `serve`: an option for every setting, described as the server describes it."""
    from flowfabric.server.variables import VARIABLES

    parameters: list[tuple[str, Any, Any]] = []
    partitions = {
        f"{family}_partitions": (f"--{family}-partitions", "NUMBER", f"FF_{family.upper()}_PARTITIONS")
        for family in PARTITIONED
    }
    for field, (flag, metavar, variable) in (SERVE_OPTIONS | partitions).items():
        known = VARIABLES[variable]
        default = f" Default: {known.default}." if known.default else ""
        declared = option(f"{flag} {metavar}", f"{known.meaning}{default} ({variable})")
        parameters.append((field, Annotated[str | None, declared], None))
    engine = option("--engine/--no-engine", VARIABLES["FF_ENGINE"].meaning + " (FF_ENGINE)")
    parameters += [("engine", Annotated[bool | None, engine], None), ("open_dashboard", OpenDashboard, False)]
    doc = (
        "Run a server for a store until SIGTERM or Ctrl-C.\n\nEvery option has its FF_ variable; the option beats it. "
        "Tokens come from FF_API_TOKEN or a file, never from the command line, which others on the host can read."
    )
    return make("serve", doc, [*parameters, *COMMON_OPTIONS], serve, stays=True)


async def serve(session: Session, arguments: dict[str, Any]) -> None:
    """Run a server with these options over the environment's variables."""
    from flowfabric.server import run as server
    from flowfabric.server.settings import ServerSettings

    environ = dict(os.environ)
    for family in PARTITIONED:
        if (count := arguments[f"{family}_partitions"]) is not None:
            environ[f"FF_{family.upper()}_PARTITIONS"] = count
    overrides = {field: arguments[field] for field in (*SERVE_OPTIONS, "engine")}
    settings = ServerSettings.load(environ, **overrides)
    configure_logs(settings.log_level, settings.log_format)
    await server.serve(settings, open_in_browser if arguments["open_dashboard"] else None)


# worker -----------------------------------------------------------------------------------------------------------


Processes = Annotated[int, option("--processes -p", "How many processes.", min=1, max=256)]
Concurrency = Annotated[int, option("--concurrency -c", "Tasks at once in each process.", min=1, max=10_000)]
Lanes = Annotated[
    list[str] | None,
    option(
        "--queue NAME",
        "A queue to take runs from; may be repeated. Default: the tasks' queues and `default`.",
    ),
]
Capabilities = Annotated[
    list[str] | None, option("--capability TOKEN", "A capability that tasks may require; may be repeated.")
]
WorkerName = Annotated[str | None, option("--worker-id NAME", "Default: the app's name and this host.")]
LeaseTtl = Annotated[
    str, option("--lease-ttl TIME", "After so long out of reach, others take over its runs.")
]
DrainTimeout = Annotated[str, option("--drain-timeout TIME", "How long running tasks may take to finish.")]
Timers = Annotated[bool, option("--engine/--no-engine", "Run the store's timers; only with --store.")]
Reload = Annotated[bool, option("--reload", "Start afresh when the app's files change.")]
MetricsAddress = Annotated[
    str | None,
    option(
        "--metrics-address HOST:PORT",
        "A loopback address that serves /metrics; only with --store, since a server has its own. Of several "
        "processes each has the next port. (FF_METRICS_ADDR)",
    ),
]
LogLevel = Annotated[str, option(f"--log-level {LEVELS}")]
LogFormat = Annotated[str, option(f"--log-format {FORMATS}")]


async def worker(  # noqa: PLR0913, PLR0917 -- options, each given by name on the command line
    session: Session,
    app: Reference,
    processes: Processes = 1,
    concurrency: Concurrency = 16,
    lanes: Lanes = None,
    capabilities: Capabilities = None,
    namespace: NamespaceName = "default",
    worker_id: WorkerName = None,
    lease_ttl: LeaseTtl = "30s",
    drain_timeout: DrainTimeout = "30s",
    timers: Timers = True,
    metrics_address: MetricsAddress = None,
    reload: Reload = False,
    log_level: LogLevel = "info",
    log_format: LogFormat = "auto",
) -> int | None:
    """Run an app's tasks against a server or a store, until SIGTERM or Ctrl-C, then drain.

    The first signal lets running tasks finish within the drain timeout and hands the others back; a second one hands
    them back at once. It needs nothing but the URL of a server (and its token) or of a store.
    """
    from flowfabric.client.tokens import find_token
    from flowfabric.worker.entry import WorkerSettings, work
    from flowfabric.worker.loading import load_app
    from flowfabric.worker.task_output import keep_prints
    from flowfabric.worker.threads import refuse_green_threads

    level, style = configure_logs(log_level, log_format)
    chosen = session.target
    settings = WorkerSettings(
        app=app,
        url=chosen.url,
        token=(chosen.token or find_token()) if chosen.is_server else None,
        worker_id=worker_id,
        namespace=namespace,
        lanes=tuple(lanes or ()),
        capabilities=tuple(capabilities or ()),
        concurrency=concurrency,
        processes=processes,
        lease_ttl_s=milliseconds(lease_ttl, "--lease-ttl") / 1_000,
        drain_timeout_s=milliseconds(drain_timeout, "--drain-timeout") / 1_000,
        timers=timers,
        reload=reload,
        log_level=level,
        log_format=style,
        metrics_address=_metrics_address(metrics_address, is_server=chosen.is_server),
    )
    keep_prints()
    loaded = load_app(app)
    refuse_green_threads()
    if not (session.server or session.store):
        _warn_of_late_url(chosen.url)
    if processes > 1 or reload:
        from flowfabric.worker.processes import supervise

        return await supervise(settings)
    await work(settings, loaded)
    return None


def _warn_of_late_url(url: str) -> None:
    from flowfabric.backends.urls import public_url
    from flowfabric.client.running_dev import URL_VARIABLE
    from flowfabric.telemetry import log

    if (late := os.environ.get(URL_VARIABLE)) and late != url:
        log.get_logger("flowfabric.worker").warning(
            "url_set_too_late",
            message=f"the app sets {URL_VARIABLE} to {public_url(late)} at import, as load_dotenv() does, but this "
            f"worker uses {public_url(url)}: set it before the command starts",
        )


def _metrics_address(address: str | None, *, is_server: bool) -> tuple[str, int] | None:
    from flowfabric.server.setting_values import read_metrics_address

    if is_server:
        if address is not None:
            raise Misuse(
                "--metrics-address goes with --store: what a worker does through a server is in the server's /metrics"
            )
        return None
    if address is not None:
        return read_metrics_address("--metrics-address", address)
    named = os.environ.get("FF_METRICS_ADDR", "").strip()
    return read_metrics_address("FF_METRICS_ADDR", named) if named else None


async def open_in_browser(url: str) -> None:
    """Open an address in the user's browser, or say that there is none."""
    import webbrowser

    # In a thread, since some browsers return only when they are closed.
    if not await asyncio.to_thread(webbrowser.open, url):
        output.note(f"no browser is found here: open {url} in one")


def configure_logs(level: str, style: str, *, first: Any = None) -> tuple[Any, Any]:
    """Set up this process's logs and return level and format; `first` is that of `log.configure`.

    Raises: `Misuse` for a level or format there is not.
    """
    from flowfabric.telemetry import log

    if level not in LEVELS.split("|"):
        raise Misuse(f"{level!r} is no log level", next=f"one of {LEVELS}")
    if style not in FORMATS.split("|"):
        raise Misuse(f"{style!r} is no log format", next=f"one of {FORMATS}")
    chosen_level: Any = level
    chosen_style: Any = style
    log.configure(chosen_level, chosen_style, first=first)
    return chosen_level, chosen_style
