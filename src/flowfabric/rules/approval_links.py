"""Rules of approval links: what a person is shown, and that each decides once.

A link is used up when its person has decided at the waitpoint, however that happened: so nothing is stored about links.
"""

from __future__ import annotations

from typing import Final

import msgspec

from flowfabric.contract.approval_links import LinkAsked, LinkUse
from flowfabric.contract.documents import DocumentKind, Wanted
from flowfabric.contract.errors import InvalidToken, WaitpointClosed
from flowfabric.contract.payloads import Payload
from flowfabric.contract.people import person_key
from flowfabric.contract.signal import SignalAccepted, SignalDecide, SignalDuplicate
from flowfabric.contract.waitpoint_tokens import TokenTarget
from flowfabric.rules import fencing, signal
from flowfabric.rules.decision import Decision, Loaded
from flowfabric.rules.waitpoints import (
    WANTS,
    SignalRecord,
    WaitpointRecord,
    opened_by,
    unpack_payload,
)

BY_LINK: Final = "link"
"""How a person is known who decides by a link that the run itself has sent; else with the name of who made it."""


def find(loaded: Loaded, opened: TokenTarget) -> Decision[str]:
    """Return the key of the waitpoint that a link is for."""
    waitpoint = opened_by(loaded, opened)
    return Decision(reply=waitpoint.key) if waitpoint is not None else fencing.refuse(InvalidToken())


def wants(opened: TokenTarget, key: str) -> tuple[Wanted, ...]:
    """Return the documents that the rules below look at."""
    return (*WANTS, (DocumentKind.ABOUT, opened.waitpoint_id), (DocumentKind.STEP, key))


def read(loaded: Loaded, now_ms: int, opened: TokenTarget) -> Decision[LinkAsked]:
    """Show what is to be approved as long as the link's person can decide, and afterwards what became of it."""
    waitpoint = opened_by(loaded, opened)
    if waitpoint is None or _made_by(waitpoint, opened, now_ms) is None:
        return fencing.refuse(InvalidToken())
    decided = _first_decision(waitpoint, opened.person)
    is_open = decided is None and _awaits_answer(loaded, waitpoint, now_ms)
    about = loaded.documents.get((DocumentKind.ABOUT, waitpoint.waitpoint_id)) if is_open else None
    return Decision(
        reply=LinkAsked(
            person=opened.person,
            execution_id=loaded.definition.execution_id,
            kind=loaded.definition.kind,
            key=waitpoint.key,
            created_at_ms=waitpoint.created_at_ms,
            expires_at_ms=waitpoint.expires_at_ms,
            is_open=is_open,
            digest=waitpoint.digest,
            about=unpack_payload(about) if about is not None else None,
            decision=decided.name if decided is not None else "",
            decided_at_ms=decided.at_ms if decided is not None else None,
        )
    )


def use(
    loaded: Loaded, now_ms: int, opened: TokenTarget, command: LinkUse
) -> Decision[SignalAccepted | SignalDuplicate]:
    """Accept the first decision of the link's person."""
    waitpoint = opened_by(loaded, opened)
    via = _made_by(waitpoint, opened, now_ms) if waitpoint is not None else None
    if waitpoint is None or via is None:
        return fencing.refuse(InvalidToken())
    decided = _first_decision(waitpoint, opened.person)
    if decided is not None:
        return Decision(reply=SignalDuplicate(signal_id=decided.signal_id))
    if not _awaits_answer(loaded, waitpoint, now_ms):
        return fencing.refuse(WaitpointClosed())
    decision = SignalDecide(
        execution_id=opened.execution_id,
        waitpoint_id=waitpoint.waitpoint_id,
        digest=waitpoint.digest,
        name=command.decision,
        payload=Payload(msgspec.json.encode(command.note or None)),
        actor=opened.person,
    )
    return signal.decide(loaded, decision, now_ms, via)


def _made_by(waitpoint: WaitpointRecord, opened: TokenTarget, now_ms: int) -> str | None:
    """Say how a link came to its person; None when it was revoked, or its time is over."""
    known = waitpoint.link_of(opened.person)
    if opened.link_number <= known.revoked_to:
        return None
    if opened.link_number == 0:
        return BY_LINK
    is_over = known.expires_at_ms is not None and known.expires_at_ms <= now_ms
    if opened.link_number != known.number or is_over:
        return None
    return f"{BY_LINK} by {known.made_by}" if known.made_by else BY_LINK


def _first_decision(waitpoint: WaitpointRecord, person: str) -> SignalRecord | None:
    """Return the first decision of a person at a waitpoint."""
    return next(
        (
            each
            for each in waitpoint.signals
            if person_key(each.source) == person_key(person) and each.name in ("approved", "rejected")
        ),
        None,
    )


def _awaits_answer(loaded: Loaded, waitpoint: WaitpointRecord, now_ms: int) -> bool:
    """Say whether an answer still matters: a wait that is over is a finished step of the same name."""
    return waitpoint.is_open(loaded, now_ms) and (DocumentKind.STEP, waitpoint.key) not in loaded.documents
