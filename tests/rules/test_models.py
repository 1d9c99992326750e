"""What is read of language models in what steps return."""

from __future__ import annotations

import msgspec
import pytest

from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import ModelUse
from flowfabric.payloads.envelope import join
from flowfabric.rules.models import describe_use, read_model
from tests.model_answers import ANSWERS


@pytest.mark.parametrize(
    ("returned", "use"),
    [
        (
            b'{"model": "m", "usage": {"input_tokens": 3, "output_tokens": 4}, "content": [{"type": "text"},'
            b' {"type": "tool_use", "name": "t"}]}',
            ModelUse(model="m", calls=1, input_tokens=3, output_tokens=4, tool_calls=1),
        ),
        (
            b' {"choices": [{"message": {"content": null, "tool_calls": [{}, {}]}}], "usage": {"prompt_tokens": 3,'
            b' "completion_tokens": 4, "cost": 0.5}}',
            ModelUse(calls=1, input_tokens=3, output_tokens=4, tool_calls=2, cost_usd=0.5),
        ),
        (
            b'{"model": "m", "text": "a", "prompt": "b", "cost_usd": 1}',
            ModelUse(model="m", calls=1, cost_usd=1),
        ),
        (b'{"token_usage": {"total_tokens": 9}}', ModelUse(calls=1, output_tokens=9)),
        (
            b'{"model": 7, "usage": {"input_tokens": "3", "output_tokens": 1e300}, "cost": -1}',
            ModelUse(calls=1, output_tokens=2**40),
        ),
        (b'{"model": "Volvo", "price": 3}', None),
        (
            b'{"model": "resnet", "eval_count": 3, "output": [1], "message": "done", "candidates": ["a"]}',
            None,
        ),
        (
            b'{"model": "\xff", "usage": {"input_tokens": 1%s}}' % (b"0" * 400),
            ModelUse(calls=1, input_tokens=2**40),
        ),
        (b'{"usage": {"cpu": 3}}', None),
        (b'{"usage": {"input_tokens": true}}', None),
        (b'["model"]', None),
        (b'{"model": ', None),
        (b"\xff", None),
    ],
)
def test_what_a_model_answered_is_understood(returned: bytes, use: ModelUse | None) -> None:
    """Answers of the usual interfaces are read; other objects, and fields of other types, are passed over."""
    assert read_model(Payload(returned)) == use
    assert read_model(Payload(join(describe_use(Payload(returned))))) == use


@pytest.mark.parametrize("api", ANSWERS)
def test_one_request_has_the_same_counts_in_every_api(api):
    """Cached tokens are read, and reasoning is written."""
    use = ModelUse(
        model="" if api == "bedrock" else "m", calls=1, input_tokens=1000, output_tokens=20, tool_calls=1
    )
    assert read_model(Payload(msgspec.json.encode(ANSWERS[api]))) == use


def test_bytes_are_never_read() -> None:
    """Only JSON tells of a model."""
    assert read_model(Payload(b'{"usage": {"input_tokens": 3}}', "application/octet-stream")) is None
