"""The standard streams of FlowFabric's own processes."""

from __future__ import annotations

import io
import os
import sys


def prepare_outputs() -> None:
    """Keep closed outputs and narrow encodings from failing a command, or a task that prints.

    Closed standard descriptors (`>&-`) get the null device, also for child processes. Else the next socket or file
    would take their numbers. Characters that an encoding lacks are written as escapes.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            descriptor = os.open(os.devnull, os.O_RDWR)  # the lowest free one
            os.set_inheritable(descriptor, True)
            setattr(sys, name, os.fdopen(descriptor, mode, encoding="utf-8"))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
