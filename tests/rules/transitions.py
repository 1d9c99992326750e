"""Every step that a run may take, by operation: the tests hold the rules to this table."""

from __future__ import annotations

from typing import Final

from flowfabric.contract.states import E, P, StateVector, W

TRANSITIONS: Final[dict[str, tuple[tuple[str, str], ...]]] = {
    # Steps by operation, as (from, to) over the classes named by `vector_class`.
    "execution.create": (("none", "eligible"), ("none", "delayed")),
    # Claims find out about deadlines and reclaim caps; late calls of a holder about the lost lease.
    "lease.claim": tuple(
        (c, to) for c in ("eligible", "expired", "revoked") for to in ("leased", "terminal")
    ),
    "lease.claim_granted": tuple(
        (c, to) for c in ("eligible", "expired", "revoked") for to in ("leased", "terminal")
    ),
    "lease.renew": (("leased", "leased"), ("leased", "expired"), ("leased", "terminal")),
    "lease.release": (("leased", "revoked"), ("leased", "expired"), ("leased", "terminal")),
    "lease.revoke": (("leased", "revoked"), ("leased", "expired"), ("leased", "terminal")),
    "lease.expire": (
        ("leased", "expired"),
        ("leased", "terminal"),
        ("expired", "terminal"),
        ("revoked", "terminal"),
    ),
    "lease.grant": (
        ("leased", "expired"),
        ("leased", "terminal"),
        ("expired", "terminal"),
        ("revoked", "terminal"),
    ),
    "execution.complete": (("leased", "terminal"), ("leased", "expired")),
    "execution.fail": (
        ("leased", "delayed"),
        ("leased", "eligible"),
        ("leased", "terminal"),
        ("leased", "expired"),
    ),
    "execution.cancel": (
        ("eligible", "terminal"),
        ("delayed", "terminal"),
        ("waiting_children", "terminal"),
        ("blocked", "terminal"),
        ("leased", "terminal"),
        ("expired", "terminal"),
        ("revoked", "terminal"),
        ("suspended", "terminal"),
        ("leased", "expired"),
    ),
    "execution.delay": (
        ("leased", "delayed"),
        ("leased", "eligible"),
        ("leased", "expired"),
        ("leased", "terminal"),
    ),
    "execution.wait_children": (
        ("leased", "eligible"),
        ("leased", "waiting_children"),
        ("leased", "expired"),
        ("leased", "terminal"),
    ),
    "execution.progress": (("leased", "expired"), ("leased", "terminal")),
    "execution.promote": (("delayed", "eligible"),),
    "execution.block": (("eligible", "blocked"),),
    "execution.unblock": (("blocked", "eligible"),),
    "execution.expire": (
        ("eligible", "terminal"),
        ("delayed", "terminal"),
        ("waiting_children", "terminal"),
        ("blocked", "terminal"),
        ("leased", "terminal"),
        ("leased", "delayed"),
        ("leased", "eligible"),
        ("expired", "terminal"),
        ("revoked", "terminal"),
        ("suspended", "terminal"),
    ),
    "execution.replay": (("terminal", "eligible"),),
    "execution.settle": (
        ("eligible", "terminal"),
        ("delayed", "terminal"),
        ("waiting_children", "terminal"),
        ("blocked", "terminal"),
        ("expired", "terminal"),
        ("revoked", "terminal"),
        ("suspended", "terminal"),
        ("suspended", "eligible"),
        ("suspended", "suspended"),
    ),
    "suspension.suspend": (("leased", "suspended"), ("leased", "expired"), ("leased", "terminal")),
    "suspension.resume": (("suspended", "eligible"), ("suspended", "delayed")),
    "signal.deliver": (("suspended", "eligible"), ("suspended", "delayed")),
    "signal.decide": (("suspended", "eligible"), ("suspended", "delayed")),
    "execution.trim": (("terminal", "none"),),
    "worker.mark_dead": (("leased", "expired"), ("leased", "terminal")),
}


def vector_class(vector: StateVector | None) -> str:
    """Name the class of a vector that `TRANSITIONS` speaks of."""
    if vector is None:
        return "none"
    match vector.lifecycle_phase:
        case P.TERMINAL:
            return "terminal"
        case P.ACTIVE:
            return {
                W.LEASED: "leased",
                W.LEASE_EXPIRED_RECLAIMABLE: "expired",
                W.LEASE_REVOKED: "revoked",
                W.UNOWNED: "illegal",
            }[vector.ownership_state]
        case P.RUNNABLE:
            if vector.eligibility_state is E.ELIGIBLE_NOW:
                return "eligible"
            if vector.eligibility_state is E.NOT_ELIGIBLE_UNTIL_TIME:
                return "delayed"
            if vector.eligibility_state is E.BLOCKED_BY_DEPENDENCIES:
                return "waiting_children"
            return "blocked"
        case P.SUSPENDED:
            return "suspended"
        case P.SUBMITTED:
            return "illegal"
