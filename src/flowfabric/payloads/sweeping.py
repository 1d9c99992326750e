"""Removing large values whose runs are gone: retention has removed them, or they were never created.

A place belongs to one store, and a copy of that must remove nothing: it does not know the runs that the original has
created since. So each sweep leaves a new token, in the place and in the store. A store that does not know the token of
the place is not the one that swept it last. Either may be the copy: the refused store leaves a file that stops all
sweeps until an operator has given each a place of its own.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final
from uuid import UUID

from flowfabric.chance import CHANCE
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend
from flowfabric.contract.durations import text_ms
from flowfabric.contract.errors import ExecutionNotFound, InvalidInput, Misuse, Unavailable
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionList,
    ExecutionReadContext,
    ExecutionReadState,
    ExecutionSetTags,
)
from flowfabric.contract.execution_lists import LIVE
from flowfabric.contract.ids import ExecutionId, Kind, Namespace, check_name, mint_execution_id, mint_uuid
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import PAYLOAD_LANE
from flowfabric.contract.schedule import NAME_TAG
from flowfabric.payloads.large import CONFIRMED, KEPT_FOR, OF_SCHEDULE, SUBMIT, LargeValues
from flowfabric.payloads.storage import Storage, folder_of, one, run_of
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.engine")

KEPT: Final = "FLOWFABRIC_PAYLOADS_KEPT"
KEPT_S_MIN: Final = 3_600.0
"""An input is written before its run is created, and a repetition may take a while."""
EVERY_S: Final = 600.0
AT_ONCE: Final = 64
TOKEN_FOLDER, TOKEN_NAME = "store", "token"
_TOKEN: Final = f"{TOKEN_FOLDER}/{TOKEN_NAME}"
DISPUTED: Final = "disputed"
"""The name of the file, beside the token, that stops all sweeps."""
SETTLES_S: Final = 2.0
"""Another server of the same store may be about to replace the token."""
TRIES: Final = 5
REST: Final = 20
"""So many times as long as a sweep takes, the next one is not begun."""
GONE: Final = "gone"
"""The name of the file that says since when a run is gone."""
_TAGS: Final = [f"payloads.token_{number}" for number in range(32)]
_KEEPER: Final = UUID("70617965-0000-4000-8000-000000000000")
"""Of the hidden execution that knows the store's tokens."""


def kept_s() -> float:
    """Return for how long values are kept once their run is gone: an hour at least. Raises: `Misuse`."""
    text = os.environ.get(KEPT, "").strip()
    length = text_ms(text) if text else 0
    if length is None:
        raise Misuse(f'{KEPT} is a length of time with its unit, such as "7d", not {text[:40]!r}')
    return max(length / 1_000, KEPT_S_MIN)


async def sweep(backend: Backend, storage: Storage, after_s: float = KEPT_S_MIN) -> int:
    """Remove the values of runs that have been gone for so long; return of how many runs.

    Raises: `Misuse` when the place belongs to another store; `Unavailable`.
    """
    if not await _renew_token(backend, storage):
        return 0
    removed = 0
    folders = [folder async for folder in storage.folders()]
    for start in range(0, len(folders), AT_ONCE):
        swept = (
            _sweep_folder(backend, storage, folder, after_s) for folder in folders[start : start + AT_ONCE]
        )
        removed += sum(await asyncio.gather(*swept))
    return removed


async def _sweep_folder(backend: Backend, storage: Storage, folder: str, after_s: float) -> bool:
    run = run_of(folder)
    if run is None or await _is_there(backend, run):
        return False
    files = await storage.files(folder)
    now_s = time.time()
    old_s, last_s = now_s - after_s, max(files.values(), default=0.0)
    is_needed = OF_SCHEDULE in files and await _has_scheduled_runs(backend, storage, folder)
    past = [GONE] if GONE in files else []
    for name, written_s in files.items():
        other = run_of(name.removeprefix(KEPT_FOR)) if name.startswith(KEPT_FOR) else None
        if other is not None and await _is_there(backend, other):
            is_needed = True
        elif other is not None and written_s <= old_s:  # repeated submits leave one each
            past.append(name)
    if is_needed or await _has_submitted_runs(backend, storage, run, files):
        for name in past:
            await storage.remove(f"{folder}/{name}")
        return False
    if after_s and GONE not in files:
        if last_s <= now_s - EVERY_S:  # else its run may be about to be created
            await storage.write(f"{folder}/{GONE}", one(b"1"), 1)
        return False
    # Keys and names of schedules are used again: a new value may have come while the store was read.
    if last_s > old_s or await storage.files(folder) != files:
        return False
    await storage.remove(folder)
    return True


async def _is_there(backend: Backend, run: ExecutionId) -> bool:
    try:
        await backend.execution.read_state(ExecutionReadState(execution_id=run))
    except ExecutionNotFound:
        return False
    return True


async def _has_scheduled_runs(backend: Backend, storage: Storage, folder: str) -> bool:
    """Say whether the deleted schedule of a folder still has runs."""
    namespace, _, name = (await _text_in(storage, f"{folder}/{OF_SCHEDULE}")).partition(" ")
    command = ExecutionList(namespace=Namespace(namespace), tag=f"{NAME_TAG}={name}")
    try:
        check_name(namespace, "namespace")
        check_name(name, "name")
    except InvalidInput:  # the store refused the schedule, or another server has just removed the folder
        return False
    return await _any_listed(backend, command)


async def _has_submitted_runs(
    backend: Backend, storage: Storage, run: ExecutionId, files: Collection[str]
) -> bool:
    """Say whether a run is under way whose submit was cut off before it could leave its own file."""
    for name in files:
        if name.startswith(SUBMIT) and not name.endswith(CONFIRMED) and name + CONFIRMED not in files:
            command = ExecutionList(
                kind=Kind(await _text_in(storage, f"{folder_of(run)}/{name}")), states=LIVE
            )
            with suppress(InvalidInput):  # as for schedules
                if await _any_listed(backend, command, parent=run):
                    return True
    return False


async def _any_listed(backend: Backend, command: ExecutionList, parent: ExecutionId | None = None) -> bool:
    async for page in pages(backend.execution.list, command):
        if any(parent in (None, each.flow_id) for each in page.executions):
            return True
    return False


async def _renew_token(backend: Backend, storage: Storage) -> bool:
    """Leave a new token; return whether the place was this store's before.

    Raises: as `_look`.
    """
    keeper, found, known = await _look(backend, storage)
    token = mint_uuid()[:13]
    for _ in range(TRIES):
        # Other servers of the store may do the same now. None may overwrite the token that is in the place.
        tag = CHANCE.choice([name for name in _TAGS if not found or known.get(name) != found])
        await backend.execution.set_tags(ExecutionSetTags(execution_id=keeper, tags={tag: token}))
        await storage.write(_TOKEN, one(token.encode()), len(token))
        known = await _known_tokens(backend, keeper)
        if token in known.values():
            return bool(found)
    raise Unavailable(f"too many servers sweep {storage} at once")


async def _look(backend: Backend, storage: Storage) -> tuple[ExecutionId, str, Mapping[str, str]]:
    """Return the hidden run with the store's tokens, the token in the place, and the store's tokens.

    Raises: `Misuse` when the place is another store's, or may be; `Unavailable`.
    """
    keeper = mint_execution_id((await backend.capabilities()).partitions, value=_KEEPER)
    if DISPUTED in await storage.files(TOKEN_FOLDER):
        raise Misuse(
            f"large payloads in {storage} are used by two stores, one of which may be a copy of the other: nothing is "
            f"removed. Give each store a place of its own, then remove the folder {TOKEN_FOLDER} there"
        )
    found = await _text_in(storage, _TOKEN)
    known = await _known_tokens(backend, keeper)
    if not found or found in known.values():
        return keeper, found, known
    await asyncio.sleep(SETTLES_S)
    if await _text_in(storage, _TOKEN) != found:
        return await _look(backend, storage)
    if found not in (await _known_tokens(backend, keeper)).values():
        await storage.write(f"{TOKEN_FOLDER}/{DISPUTED}", one(b"1"), 1)
    return await _look(backend, storage)


async def _text_in(storage: Storage, path: str) -> str:
    try:
        pieces = [bytes(piece) async for piece in storage.read(path)]
    except FileNotFoundError:
        return ""
    return b"".join(pieces).decode("ascii", "replace")


async def _known_tokens(backend: Backend, keeper: ExecutionId) -> Mapping[str, str]:
    try:
        return (await backend.execution.read_context(ExecutionReadContext(execution_id=keeper))).tags
    except ExecutionNotFound:
        await backend.execution.create(
            ExecutionCreate(
                execution_id=keeper,
                namespace=Namespace("flowfabric/payloads"),
                lane=PAYLOAD_LANE,
                kind=Kind("payloads"),
                delay_until_ms=limits.TIMESTAMP_MAX_MS,
            )
        )
        return {}


async def sweep_loop(backend: Backend, large: LargeValues, after_s: float) -> None:
    """Remove now and then the values of runs that are gone. Servers of one store take turns."""
    has_warned, rests_until_s = False, 0.0
    while ":memory:" not in backend.url:
        await asyncio.sleep(EVERY_S)
        begun_s = time.time()
        swept_s = (await large.storage.files(TOKEN_FOLDER)).get(TOKEN_NAME, 0.0)
        try:
            if swept_s > begun_s - EVERY_S / 2 or begun_s < rests_until_s:
                await _look(backend, large.storage)  # a copy of this store may have been the one that swept
                continue
            removed = await sweep(backend, large.storage, after_s)
        except Misuse as error:
            if not has_warned:
                _LOG.warning("payloads_not_swept", error=error.message)
            has_warned = True
            continue
        has_warned, rests_until_s = False, begun_s + (time.time() - begun_s) * REST
        if removed:
            _LOG.info("payloads_swept", runs=removed)
    await asyncio.Event().wait()
