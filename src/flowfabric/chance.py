"""The package's own random generator, for jitter. It is not for secrets.

A task may seed Python's shared one. Draws from that would change the task's numbers, and be alike in all workers.
"""

import os
from random import Random
from typing import Final

CHANCE: Final = Random()  # noqa: S311
os.register_at_fork(after_in_child=CHANCE.seed)
