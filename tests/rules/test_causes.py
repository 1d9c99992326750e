"""Failures have one cause if their messages differ only in ids, numbers and quoted names."""

import pytest

from flowfabric.contract.states import FailureClass
from flowfabric.rules.causes import Failure, number_of


@pytest.mark.parametrize(
    ("message", "parts", "causes"),
    [
        ("CardError: Request {}: Your card was declined.", ("req_8fKq2LmZx0AbCd", "req_KpZtqRmWxBnYcV"), 1),
        ("ConnectTimeout: <HTTPSConnection object at {}>", ("0x7f3a5c0e9b10", "0x7fbe12d4c5a0"), 1),
        ("no document {}", ("65f1c0ffee12ab34cd56ef78", "01ARZ3NDEKTSV4RRFFQ69G5FAV", "7", "'a b'"), 1),
        ("{}: denied", ("S3UploadFailedError", "S3TransferFailedError", "OAuth2TokenException"), 3),
        ("declined: {}", ("insufficient_funds", "authentication_required", "NoSuchBucketPolicy"), 3),
    ],
)
def test_ids_of_requests_and_objects_make_no_cause(message, parts, causes):
    failures = [
        Failure(failure_class=FailureClass.TRANSIENT, category="c", message=message.format(each))
        for each in parts
    ]
    assert len({number_of("default", "charge", each) for each in failures}) == causes
