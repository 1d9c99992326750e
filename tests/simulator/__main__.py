"""Start the simulator in an interpreter whose hashes, settings, clocks and randomness are the same each time."""

from __future__ import annotations

import os
import sys

from tests.simulator import loop

FIXED = {
    "PYTHONHASHSEED": "0",
    "FF_PUBLIC_URL": "http://simulated.invalid",
    "FF_WAITPOINT_HMAC_SECRET": "0123456789abcdef" * 4,
}
WITHOUT_CLOCKS = {f"flowfabric.{each}" for each in ("version", "chance", "blocks", "virtual_time")}

if not FIXED.items() <= os.environ.items():
    os.execve(sys.executable, [sys.executable, "-m", "tests.simulator", *sys.argv[1:]], os.environ | FIXED)
if early := [name for name in sys.modules if name.startswith("flowfabric.") and name not in WITHOUT_CLOCKS]:
    sys.exit(f"imported too early, so they may keep the real clocks: {early}")
loop.take_over()

from tests.simulator.command import main  # noqa: E402 -- the product must find the clocks replaced

sys.exit(main())
