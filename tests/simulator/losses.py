"""The runs whose history a failover has changed. Checks excuse only these, and their relatives."""

from __future__ import annotations

import sqlite3

from flowfabric.contract.ids import execution_partition
from tests.simulator.history import History

ENDS = ("execution.complete", "execution.fail", "execution.delay", "suspension.suspend", "lease.release")
_RUNS = """
    SELECT uuid, partition, public_state, record,
        (SELECT count(*) FROM event WHERE seq = e.seq), (SELECT count(*) FROM frame WHERE seq = e.seq)
    FROM execution e
"""


def note_losses(now: sqlite3.Connection, snapshot: sqlite3.Connection) -> None:
    """Note each run that differs from a snapshot, and whether its holder can make the lost writes again."""
    later, earlier = ({row[0]: row for row in each.execute(_RUNS)} for each in (now, snapshot))
    for uuid, row in (earlier | later).items():
        was = earlier.get(uuid)
        if was != later.get(uuid):
            is_held = was is not None and was[2] == "active" and was[4:] == row[4:]
            History.current.note("lost", uuid.hex(), partition=row[1], is_held=is_held)
    # Retention may have removed a run that the snapshot never had. Its key is lost all the same.
    keys, kept = (set(each.execute("SELECT execution_id FROM idempotency")) for each in (now, snapshot))
    for (run,) in sorted(keys - kept):
        History.current.note("lost", run, partition=execution_partition(run), is_held=False)


def find_changed_partitions(history: History) -> set[int]:
    """Return the partitions of these runs. Relatives share one."""
    return {
        note.partition for note in history.notes["lost"] if not (note.is_held and _is_repaired(history, note))
    }


def _is_repaired(history: History, note) -> bool:
    """Whether the holder has ended its lease afterwards, with the writes that the store checks then."""

    def is_own(command) -> bool:
        return getattr(command, "fence", None) and command.execution_id.replace("-", "").endswith(note.run)

    fences = [command.fence for at, _, command in history.requests if at <= note.t and is_own(command)]
    epoch = max((each.lease_epoch for each in fences), default=0)
    holders = {each.lease_id for each in fences if each.lease_epoch == epoch}  # a lost epoch is given again
    # An end that was first sent before the loss may have overtaken the lost write, as in a drain.
    early = [
        command for at, name, command in history.requests if at <= note.t and name in ENDS and is_own(command)
    ]
    ends = (call.command for call in history.called(*ENDS) if call.is_ok and call.began > note.t)
    ends = (end for end in ends if end not in early)
    return any(is_own(end) and end.fence.after and end.fence.lease_id in holders for end in ends)
