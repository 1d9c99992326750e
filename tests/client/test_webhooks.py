"""Webhooks of other services are believed by their signatures alone."""

from __future__ import annotations

import hashlib
import hmac
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

import pytest

from flowfabric import Misuse, WebhookRefused, verify_webhook
from flowfabric.client.webhooks import sign_webhook

# The examples in the documentation of each format.
STANDARD = (
    b'{"test": 2432232314}',
    {
        "webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
        "webhook-timestamp": "1614265330",
        "webhook-signature": "v1,other v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
    },
    "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
    "msg_p5jXN8AQM9LWM0D4loKWxJek",
)
GITHUB = (
    b"Hello, World!",
    {
        "X-Hub-Signature-256": "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17",
        "X-GitHub-Delivery": "72d3162e",
    },
    "It's a Secret to Everybody",
    "body-dffd6021bb2bd5b0af676290809ec3a5",
)
_BODY = b'{"id": "evt_1", "type": "charge.succeeded"}'
STRIPE = (
    _BODY,
    {
        "Stripe-Signature": "t=1614265330,v0=old,v1="
        + hmac.new(b"whsec_x", b"1614265330." + _BODY, hashlib.sha256).hexdigest()
    },
    "whsec_x",
    "evt_1",
)
EACH = pytest.mark.parametrize(
    ("body", "headers", "secret", "found"), [STANDARD, GITHUB, STRIPE], ids=["standard", "github", "stripe"]
)


@EACH
def test_right_signatures(body: bytes, headers: Mapping[str, str], secret: str, found: str) -> None:
    """The id of the webhook is returned, however its headers are written."""
    assert verify_webhook(body, headers, secret, now=1614265331) == found
    upper = {name.upper(): value for name, value in headers.items()}
    assert verify_webhook(body, upper, secret, now=1614265331) == found


def test_a_secret_needs_no_padding() -> None:
    secret = "whsec_" + b64encode(bytes(32)).decode()
    assert verify_webhook(b"{}", sign_webhook(b"{}", "one", secret, 1), secret.rstrip("="), now=1) == "one"


def test_a_secret_may_name_its_version() -> None:
    """Some services write the secret with the version of the signatures, and files end with a new line."""
    body, headers, secret, found = STANDARD
    assert verify_webhook(body, headers, f"v1,{secret}\n", now=1614265331) == found


@EACH
def test_wrong_ones(body: bytes, headers: Mapping[str, str], secret: str, found: str) -> None:
    """Another body, secret, time or header is refused."""
    del found
    for changed, key in ((body + b" ", secret), (body, secret[:-4] + "AAAA")):
        with pytest.raises(WebhookRefused):
            verify_webhook(changed, headers, key, now=1614265331)
    with pytest.raises(WebhookRefused):
        verify_webhook(body, {}, secret)
    if secret.startswith("whsec_"):
        for now in (1614265330 + 301, 1614265330 - 301):
            with pytest.raises(WebhookRefused, match="too long ago"):
                verify_webhook(body, headers, secret, now=now)
    if "webhook-id" in headers:
        with pytest.raises(WebhookRefused):
            verify_webhook(body, {**headers, "webhook-id": "msg_2"}, secret, now=1614265331)
        with pytest.raises(WebhookRefused, match="when it was signed"):
            verify_webhook(body, {**headers, "webhook-timestamp": "soon"}, secret)


def test_nobody_signs_with_nothing() -> None:
    """Without a secret every signature is refused, also one that was made without a secret."""
    body = b'{"id": "evt_1"}'

    def signed(data: bytes) -> bytes:
        return hmac.digest(b"", data + body, "sha256")

    forged = (
        {"X-Hub-Signature-256": f"sha256={signed(b'').hex()}"},
        {"Stripe-Signature": f"t=1614265330,v1={signed(b'1614265330.').hex()}"},
        {
            "webhook-id": "m",
            "webhook-timestamp": "1614265330",
            "webhook-signature": f"v1,{b64encode(signed(b'm.1614265330.')).decode()}",
        },
    )
    for headers in forged:
        for secret in ("", " ", "whsec_"):
            with pytest.raises(Misuse, match="is its variable set"):
                verify_webhook(body, headers, secret, now=1614265330)


def test_the_body_is_what_arrived() -> None:
    """Text, which may have been decoded and encoded again, is refused with what to give instead."""
    body, headers, secret, _ = GITHUB
    text: Any = body.decode()
    with pytest.raises(Misuse, match="bytes that arrived"):
        verify_webhook(text, headers, secret)


@pytest.mark.parametrize(
    ("body", "headers", "secret", "found"), [STANDARD, STRIPE], ids=["standard", "stripe"]
)
def test_a_secret_from_a_file_may_end_with_its_line(body, headers, secret, found) -> None:
    """GitHub's secrets are chosen by people, and may have spaces."""
    assert verify_webhook(body, headers, f"{secret}\r\n", now=1614265330) == found
