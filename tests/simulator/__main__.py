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

if not FIXED.items() <= os.environ.items():
    os.execve(sys.executable, [sys.executable, "-m", "tests.simulator", *sys.argv[1:]], os.environ | FIXED)
loop.take_over()

from tests.simulator.command import main  # noqa: E402 -- the product must find the clocks replaced

sys.exit(main())
