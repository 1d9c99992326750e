"""The disk of a store's file: its room, and mounts on which SQLite loses data."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from flowfabric.backends.sqlite import faults
from flowfabric.contract.errors import Misuse, Unavailable
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.backends")
MOUNTS: Final = Path("/proc/self/mountinfo")
ROOM_BYTES_MIN: Final = 1024 * 1024
NETWORK: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "glusterfs", "lustre", "beegfs", "ncpfs"}
    | {"fuse.sshfs", "fuse.glusterfs", "fuse.ceph", "fuse.s3fs", "fuse.rclone", "fuse.gcsfuse", "fuse.davfs"}
)


def check_room(path: Path) -> None:
    """Refuse a disk that is full for this user, and a file that it may not write to.

    Raises: Unavailable.
    """
    if not os.access(path, os.W_OK):
        raise Unavailable("the store's file cannot be written to", next=faults.RIGHTS_STEP)
    if not hasattr(os, "statvfs"):
        return
    found = os.statvfs(path)
    # Some of a disk is kept for root.
    free_bytes = (found.f_bfree if os.geteuid() == 0 else found.f_bavail) * found.f_frsize
    if free_bytes < ROOM_BYTES_MIN:
        raise Unavailable(
            f"the disk that holds the store is full: {free_bytes} bytes are free", next=faults.DISK_STEP
        )


def check_mount(path: Path) -> None:
    """Refuse a network file system, and warn of a file that is mounted by itself. Only Linux lists its mounts."""
    real = path.resolve()
    point, kind = _find_mount(real)
    if kind in NETWORK:  # neither locks nor shared memory can be trusted there
        raise Misuse(
            f"{path} is on a network file system ({kind}), where SQLite loses data: put the store on a local disk",
            file_system=kind,
        )
    if point == str(real) and real.is_file():
        _LOG.warning(
            "store_file_mounted",
            store=str(path),
            message="its write-ahead log stays inside this container: after a crash the latest changes go with the "
            "container, and any use of the file from outside can damage it",
            next="stop this process in good order, and mount the file's folder instead",
        )


def _find_mount(path: Path) -> tuple[str, str]:
    """Return the longest mount point at or above a path, and its kind of file system."""
    try:
        mounts = os.fsdecode(MOUNTS.read_bytes())
    except OSError:
        return "", ""
    best, kind = "", ""
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split(" ")
        if len(fields) < 5 or not after:
            continue
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), fields[4])
        if len(point) >= len(best) and path.is_relative_to(point):
            best, kind = point, after.split(" ")[0]
    return best, kind
