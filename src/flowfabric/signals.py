"""SIGTERM and SIGINT in an event loop, and what a process that is forked beside one does with them.

A loop learns of signals by a socket whose descriptor a forked child inherits: without `shield_forks`, a signal for the
child would be heard by the parent's loop, and ignored by the child.
"""

from __future__ import annotations

import asyncio
import functools
import math
import os
import signal
import threading
from collections.abc import Callable
from time import monotonic
from types import FrameType
from typing import Any, Final

from flowfabric.process_end import PROCESS_END

INTERRUPTS_MAX: Final = 3


def install_signals(on_signal: Callable[[], None], *, once_within_s: float = 0.5) -> Callable[[], None]:
    """Call `on_signal()` on SIGTERM and SIGINT in the running loop; return how to undo that.

    SIGTERM counts `once_within_s`: one stop may be sent to all processes, and be passed on by their parent as well.
    """
    loop = asyncio.get_running_loop()
    # Nothing else tells what the program had this loop call, and other loops than asyncio's do not tell at all.
    of_loop: dict[int, Any] = dict(getattr(loop, "_signal_handlers", {}))
    installed: dict[signal.Signals, Any] = {}
    terminated_at = -math.inf
    unhandled: list[int] = []

    def on_terminate() -> None:
        nonlocal terminated_at
        if monotonic() >= terminated_at + once_within_s:
            terminated_at = monotonic()
            on_signal()

    def on_interrupt() -> None:
        unhandled.clear()
        on_signal()

    for number, handler in ((signal.SIGTERM, on_terminate), (signal.SIGINT, on_interrupt)):
        former = signal.getsignal(number)
        try:
            loop.add_signal_handler(number, handler)
        except (NotImplementedError, RuntimeError, ValueError):  # not the main thread, or no such support
            continue
        # What a loop sets does nothing by itself: left behind, it would have the signal ignored.
        installed[number] = None if former == signal.getsignal(number) else former
    if PROCESS_END.is_ours and signal.SIGINT in installed:
        signal.signal(
            signal.SIGINT, functools.partial(_count_interrupt, unhandled, signal.getsignal(signal.SIGINT))
        )
    before = _forks.of_program
    _forks.of_program = {**installed, **before}
    unshield = shield_forks()

    def restore() -> None:
        unshield()
        _forks.of_program = before
        for number, former in installed.items():
            loop.remove_signal_handler(number)
            if number in of_loop:
                loop.add_signal_handler(number, of_loop[number]._callback, *of_loop[number]._args)
            elif former is not None:  # else it was not set from Python
                signal.signal(number, former)

    return restore


def _count_interrupt(unhandled: list[int], of_loop: Any, number: int, frame: FrameType | None) -> None:
    """Pass a Ctrl-C on to the loop. If a task blocks that, the third one ends the process."""
    unhandled.append(number)
    if len(unhandled) >= INTERRUPTS_MAX:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    of_loop(number, frame)


def shield_forks() -> Callable[[], None]:
    """Keep signals for forked children from the event loops of this process until what is returned is called."""
    _forks.shields += 1

    def unshield() -> None:
        _forks.shields -= 1

    return unshield


class _Forks:
    """The hooks around each fork of this process while there is a shield."""

    def __init__(self) -> None:
        self.shields = 0
        self.of_program: dict[int, Any] = {}
        """The program's signal handlers from before a loop of ours replaced them."""
        self._blocked = threading.local()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=self._before,
                after_in_parent=self._after_in_parent,
                after_in_child=self._after_in_child,
            )

    def _before(self) -> None:
        # A signal that reaches the child before its handlers are set must wait for them.
        former = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()) if self.shields else None
        self._blocked.former = former

    def _after_in_parent(self) -> None:
        former = self._blocked.former
        if former is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, former)

    def _after_in_child(self) -> None:
        if self._blocked.former is None:
            return
        self.shields = 0
        signal.set_wakeup_fd(-1)
        for number in signal.valid_signals():
            if _is_of_loop(signal.getsignal(number)):
                own = self.of_program.get(number)
                if own is None or _is_of_loop(own):
                    own = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
                signal.signal(number, own)
        if (
            signal.SIGINT in signal.sigpending()
            and signal.getsignal(signal.SIGINT) is signal.default_int_handler
        ):
            # It would interrupt this very function, which Python does not let it: end the process all the same.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        self._after_in_parent()


def _is_of_loop(handler: Any) -> bool:
    """Say whether an event loop, or what runs one, set this handler: it does nothing where the loop does not run."""
    if isinstance(handler, functools.partial):
        handler = handler.func
    if handler is _count_interrupt:
        return True
    owner = getattr(handler, "__self__", None)
    return isinstance(owner, asyncio.AbstractEventLoop | asyncio.Runner) or (
        getattr(handler, "__module__", None) == "asyncio.unix_events"
    )


_forks: Final = _Forks()
