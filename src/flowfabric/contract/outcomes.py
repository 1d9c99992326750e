"""Outcomes of work that may fail, as workflows pass them to tasks that take failures."""

from __future__ import annotations

from typing import Generic, Literal, TypeVar

import msgspec

from flowfabric.contract.states import FailureClass

Value = TypeVar("Value")


class MemberFailure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a part of a workflow has no result."""

    state: Literal["failed", "cancelled", "expired", "skipped"]
    message: str = ""
    category: str = ""
    failure_class: FailureClass | None = None


class Outcome(msgspec.Struct, Generic[Value], frozen=True, kw_only=True, omit_defaults=True):
    """The result of a part of a workflow, or the reason why there is none."""

    value: Value | None = None
    failed: MemberFailure | None = None
