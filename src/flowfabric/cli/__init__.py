"""The command line `flowfabric`: friendly verbs, and every operation of the contract under `admin`.

`main` is the entry point. Each command imports what it needs when it runs, so that `--help` and completion are quick.
Nothing here decides about work: commands build one command struct, call one operation and show the reply.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
from collections.abc import Sequence
from typing import Final

from flowfabric import garbage
from flowfabric.outputs import prepare_outputs

INTERRUPTED: Final = 130
"""The exit status after Ctrl-C, as shells have it."""
MISUSE: Final = 2
"""The exit status without a command."""
HELP: Final = (["-h"], ["--help"])
OUTPUT_CLOSED: Final = 141
"""The exit status for a closed pipe, as in `flowfabric list | head -1`: that of tools that SIGPIPE ends."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit with its status; `arguments` default to those of the process."""
    prepare_outputs()
    words = [*(sys.argv[1:] if arguments is None else arguments)]
    try:
        if (not words or words in HELP) and "_FLOWFABRIC_COMPLETE" not in os.environ:
            from flowfabric.cli.commands import page

            print(page(), flush=True)
            raise SystemExit(0 if words else MISUSE)
        if arguments is None:
            _own_process()
        from flowfabric.cli.root import run

        run(words)
    except KeyboardInterrupt:
        # It came before a command ran: nothing has begun.
        raise SystemExit(INTERRUPTED) from None
    except BrokenPipeError:
        # Python writes what is left when it exits, and would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise SystemExit(OUTPUT_CLOSED) from None
    except SystemExit as ended:
        # typer and rich both make 1 of it, which says that work failed.
        if isinstance(ended.__context__, BrokenPipeError):
            raise SystemExit(OUTPUT_CLOSED) from None
        raise


def _own_process() -> None:
    from flowfabric.process_end import PROCESS_END

    PROCESS_END.is_ours = True
    # Spare the garbage collector its passes over freshly imported modules, at the start and at the exit.
    gc.set_threshold(garbage.YOUNG_MAX, *gc.get_threshold()[1:])
    atexit.register(gc.freeze)


__all__ = ["main"]
