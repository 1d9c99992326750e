"""Webhooks of other services: who sent one is known by its signature, which is checked before anything is believed."""

from __future__ import annotations

import base64
import hashlib
import hmac
import time
from collections.abc import Mapping
from typing import Final

import msgspec

from flowfabric.client.durations import Duration, milliseconds
from flowfabric.contract.errors import FlowFabricError, Misuse

_STANDARD: Final = ("webhook-", "svix-")
"""Header prefixes of Standard Webhooks; many services still use the older one."""


class _Event(msgspec.Struct):
    id: str = ""


class WebhookRefused(FlowFabricError, code="webhook_refused", status=401):
    """The signature of this webhook is missing, wrong or too old."""


def verify_webhook(
    body: bytes,
    headers: Mapping[str, str],
    secret: str,
    *,
    tolerance: Duration = "5m",
    now: float | None = None,
) -> str:
    """Check who sent a webhook, and return its id, which is the same when the service sends it again.

    GitHub signs no id: there it follows from the body, so that nobody can send the same again as something new.

    `body` is what arrived, byte for byte. Understood are the signatures of Standard Webhooks (also those called Svix),
    Stripe and GitHub, by their headers. `tolerance` is how old or early the signature may be, where it has a time.

    Raises: `WebhookRefused`; `Misuse` without a secret, with which anybody could sign.
    """
    if not isinstance(body, bytes | bytearray):  # pyright: ignore[reportUnnecessaryIsInstance] -- not all check types
        raise Misuse("the body of a webhook is given as the bytes that arrived: signatures are over these")
    if not isinstance(secret, str) or not _standard_key(secret):  # pyright: ignore[reportUnnecessaryIsInstance] -- as above
        raise Misuse(
            "verify_webhook takes the secret as text, and this one is empty or no text: is its variable set?"
        )
    known = {name.lower(): value for name, value in headers.items()}
    at = time.time() if now is None else now
    allowed_s = milliseconds(tolerance, "tolerance") / 1_000
    for prefix in _STANDARD:
        if f"{prefix}signature" in known:
            return _standard(body, known, prefix, secret, at, allowed_s)
    if "stripe-signature" in known:
        return _stripe(body, known["stripe-signature"], secret.strip(), at, allowed_s)
    if "x-hub-signature-256" in known:
        _check(known["x-hub-signature-256"].split(","), f"sha256={_hex(secret.encode(), body)}")
        return _id_of(body)
    raise WebhookRefused(
        "it has none of the headers Webhook-Signature, Stripe-Signature and X-Hub-Signature-256"
    )


def sign_webhook(body: bytes, webhook_id: str, secret: str, at_s: float) -> dict[str, str]:
    """Return the headers with which `verify_webhook` knows who sent a webhook: those of Standard Webhooks."""
    stamp = str(int(at_s))
    return {
        "Webhook-Id": webhook_id,
        "Webhook-Timestamp": stamp,
        "Webhook-Signature": _signature(body, webhook_id, stamp, key_of(secret)),
    }


def key_of(secret: str) -> bytes:
    """Return the bytes of a secret of Standard Webhooks.

    Raises: `ValueError` when it is none.
    """
    key = _standard_key(secret)
    return base64.b64decode(key + "=" * (-len(key) % 4), validate=True)


def _signature(body: bytes, webhook_id: str, stamp: str, key: bytes) -> str:
    digest = hmac.digest(key, f"{webhook_id}.{stamp}.".encode() + body, "sha256")
    return f"v1,{base64.b64encode(digest).decode()}"


def _standard(
    body: bytes, headers: Mapping[str, str], prefix: str, secret: str, at: float, allowed_s: float
) -> str:
    found, stamp = headers.get(f"{prefix}id", ""), headers.get(f"{prefix}timestamp", "")
    _check_time(stamp, at, allowed_s)
    try:
        key = key_of(secret)
    except ValueError as error:
        raise WebhookRefused("the secret is not one of this service: it begins with whsec_") from error
    _check(headers[f"{prefix}signature"].split(), _signature(body, found, stamp, key))
    return found


def _standard_key(secret: str) -> str:
    """Return the key in a secret, which some services write with the version of their signatures."""
    return secret.strip().removeprefix("v1,").removeprefix("whsec_")


def _stripe(body: bytes, header: str, secret: str, at: float, allowed_s: float) -> str:
    parts = [part.strip().partition("=") for part in header.split(",")]
    stamp = next((value for name, _, value in parts if name == "t"), "")
    _check_time(stamp, at, allowed_s)
    _check(
        [value for name, _, value in parts if name == "v1"],
        _hex(secret.encode(), f"{stamp}.".encode() + body),
    )
    try:
        return msgspec.json.decode(body, type=_Event).id or _id_of(body)
    except msgspec.MsgspecError:
        return _id_of(body)


def _id_of(body: bytes) -> str:
    """Return an id for what was signed without one."""
    return f"body-{hashlib.sha256(body).hexdigest()[:32]}"


def _hex(key: bytes, data: bytes) -> str:
    return hmac.new(key, data, hashlib.sha256).hexdigest()


def _check(given: list[str], expected: str) -> None:
    # While a secret is changed, a webhook is signed with both.
    if not any(hmac.compare_digest(each.strip().encode(), expected.encode()) for each in given):
        raise WebhookRefused(
            "its signature is wrong: another secret, or another body than the one that was sent"
        )


def _check_time(stamp: str, at: float, allowed_s: float) -> None:
    if not (stamp.isascii() and stamp.isdigit()) or len(stamp) > 12:
        raise WebhookRefused("it does not say when it was signed")
    if abs(at - int(stamp)) > allowed_s:
        raise WebhookRefused("it was signed too long ago, or the clocks differ")
