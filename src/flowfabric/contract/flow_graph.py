"""The graph of a flow that is created whole: members, what they wait for, and whether that can ever happen."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, product
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import ids, limits
from flowfabric.contract.errors import CycleDetected, InvalidInput
from flowfabric.contract.execution_reads import check_tags
from flowfabric.contract.fairness import check_fairness
from flowfabric.contract.ids import ExecutionId, Lane
from flowfabric.contract.limit import PassedOn, join_limits, passed_on
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.pointers import place_value
from flowfabric.contract.policies import ExecutionPolicy, check_policy
from flowfabric.contract.relations import OnSatisfied

NAMINGS_MAX: Final = 256
"""Combinations of its tasks' present and former names under which a call is looked for."""


class After(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An edge: a member waits for another one."""

    name: str
    into: str = ""
    """Where the other's result goes in this one's input: a JSON pointer, such as `/parts/0`. Other text: it is the
    input."""


class FlowMember(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A member of a workflow that is created whole."""

    name: str
    """Unique in the workflow."""
    kind: ids.Kind
    is_flow: bool = False
    """It runs nothing itself: other members are within it, or it only waits for some, and its result is theirs."""
    within: str = ""
    """The workflow among the members that it is part of."""
    after: tuple[After, ...] = ()
    """Members of the same workflow that it waits for."""
    need: int = 0
    """How many of them have to succeed; 0: all."""
    takes_failures: bool = False
    """It starts when all of them have ended, however that was, and gets an `Outcome` of each."""
    on_satisfied: OnSatisfied = OnSatisfied.CANCEL_REMAINING
    answer: str = ""
    """Of a workflow: the member whose result is its own."""
    input: Payload = Payload(b"null", JSON_CONTENT_TYPE)
    lane: Lane | None = None
    priority: int | None = None
    tags: dict[str, str] = {}
    policy: ExecutionPolicy | None = None
    """A deadline counts from the moment at which nothing keeps it from starting."""
    not_before_ms: int | None = None
    fairness_key: str | None = None
    weight: float | None = None

    def check(self) -> None:
        if not self.name:
            raise InvalidInput("a member's name must not be empty", field="members.name")
        ids.check_text(self.name, "members.name", limits.WAITPOINT_KEY_BYTES_MAX)
        ids.check_name(self.kind, "members.kind")
        self.input.check("members.input", limits.PAYLOAD_BYTES_MAX)
        if self.lane is not None:
            ids.check_lane(self.lane)
        if self.priority is not None:
            ids.check_range(
                self.priority, "members.priority", limits.PRIORITY_ACCEPTED_MIN, limits.PRIORITY_ACCEPTED_MAX
            )
        if self.tags:
            check_tags(self.tags)
        if self.policy is not None:
            check_policy(self.policy)
        if self.not_before_ms is not None:
            ids.check_range(self.not_before_ms, "members.not_before_ms", 0, limits.TIMESTAMP_MAX_MS)
        if self.fairness_key is not None or self.weight is not None:
            check_fairness(self.fairness_key, self.weight)
        if not 0 <= self.need <= len(self.after):
            raise InvalidInput(
                f"{self.name} waits for {len(self.after)} others and needs {self.need}", field="members.need"
            )
        if self.takes_failures and self.need:
            raise InvalidInput(
                f"{self.name} takes failures, and needs all that it waits for to end", field="members.need"
            )
        places = [each.into for each in self.after if each.into]
        if places:
            self._check_places(places)

    def _check_places(self, places: Sequence[str]) -> None:
        """Refuse places that the input does not have."""
        if self.input.content_type != JSON_CONTENT_TYPE:
            raise InvalidInput("results go into JSON only", field="members.after")
        if not all(place.startswith("/") for place in places):
            return  # one result is all of the input, and its shape is not known yet
        document = msgspec.json.decode(self.input.data)
        for place in places:
            try:
                document = place_value(document, place, None)
            except InvalidInput as error:
                raise InvalidInput(f"{ids.clip(self.name)}: {error.message}", field="members.after") from None


def check_graph(members: Sequence[FlowMember], answer: str) -> None:
    """Refuse members that are malformed, too many, name what is not there, or wait for each other."""
    if len(members) > limits.FLOW_MEMBERS_MAX:
        raise InvalidInput(f"a workflow has at most {limits.FLOW_MEMBERS_MAX} members", field="members")
    if sum(len(member.after) for member in members) > limits.FLOW_EDGES_MAX:
        raise InvalidInput(f"a workflow has at most {limits.FLOW_EDGES_MAX} edges", field="members")
    named: dict[str, FlowMember] = {}
    for member in members:
        member.check()
        if named.setdefault(member.name, member) is not member:
            raise InvalidInput(f"two members have the name {ids.clip(member.name)}", field="members.name")
    for member in members:
        _check_place(named, member)
        for each in member.after:
            other = named.get(each.name)
            if other is None or other.within != member.within:
                raise InvalidInput(
                    f"{ids.clip(member.name)} waits for {ids.clip(each.name)}, which is no member of the same workflow",
                    field="members.after",
                )
        _check_answer(named, member.answer, member.name)
    _check_answer(named, answer, "")
    _check_order(named)


def _check_answer(named: Mapping[str, FlowMember], answer: str, within: str) -> None:
    if answer and (answer not in named or named[answer].within != within):
        raise InvalidInput(f"{ids.clip(answer)} is no member of this workflow", field="answer")


def _check_place(named: Mapping[str, FlowMember], member: FlowMember) -> None:
    depth, place = 1, member.within
    while place:
        depth += 1
        outer = named.get(place)
        if outer is None or not outer.is_flow or depth > limits.FLOW_DEPTH_MAX:
            raise InvalidInput(
                f"{ids.clip(member.name)} is within {ids.clip(place)}, which is no workflow among the members, "
                "or too deep",
                field="members.within",
            )
        place = outer.within


def _check_order(named: Mapping[str, FlowMember]) -> None:
    """Take away what waits for nothing, again and again: what is left waits for itself."""
    waits = {name: len(member.after) for name, member in named.items()}
    followers: dict[str, list[str]] = {}
    for name, member in named.items():
        for each in member.after:
            followers.setdefault(each.name, []).append(name)
    free = [name for name, count in waits.items() if not count]
    for name in free:
        for follower in followers.get(name, ()):
            waits[follower] -= 1
            if not waits[follower]:
                free.append(follower)
    if len(free) < len(named):
        stuck = sorted(set(named) - set(free))
        raise CycleDetected(
            f"members wait for each other: {', '.join(map(ids.clip, stuck[:5]))}", members=stuck[:20]
        )


def in_turn(
    members: Sequence[FlowMember], fairness_key: str | None, weight: float | None
) -> tuple[FlowMember, ...]:
    """Return members that take their turns by this key, unless they have one of their own."""
    if fairness_key is None:
        return tuple(members)
    return tuple(
        member
        if member.fairness_key is not None
        else msgspec.structs.replace(member, fairness_key=fairness_key, weight=member.weight or weight)
        for member in members
    )


def within_limits(members: Sequence[FlowMember], shared: PassedOn | None) -> tuple[FlowMember, ...]:
    """Return members that have these limits beside their own, and those of the workflows that they are within."""
    flows = {member.name: member for member in members if member.is_flow}

    def inherited(member: FlowMember) -> PassedOn | None:
        outer = flows.get(member.within)
        return shared if outer is None else join_limits(inherited(outer), passed_on(outer.policy))

    def with_limits(member: FlowMember) -> FlowMember:
        if (more := inherited(member)) is None:
            return member
        policy = member.policy or ExecutionPolicy()
        policy = msgspec.structs.replace(policy, passed_on=join_limits(more, policy.passed_on))
        return msgspec.structs.replace(member, policy=policy)

    return tuple(map(with_limits, members))


def member_id(flow_id: ExecutionId, name: str) -> ExecutionId:
    """Return the id of a flow's member, which follows from its name: in the same partition, the same each time."""
    digits = hashlib.sha256(f"{flow_id[-36:]}\0{name}".encode()).hexdigest()
    variant = "89ab"[int(digits[16], 16) & 3]
    uuid = f"{digits[:8]}-{digits[8:12]}-8{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:32]}"
    return ExecutionId(flow_id[:-36] + uuid)


def is_member_id(execution_id: ExecutionId) -> bool:
    """Say whether an id has the UUID version of `member_id`, as the ids of all called tasks do."""
    return execution_id[-22] == "8"


def call_id(caller_id: ExecutionId, since_ms: int, name: str, undone_at_ms: int = 0) -> ExecutionId:
    """Return the id of a called run. It follows from its name, and from since when the caller has its calls."""
    undone = f" {undone_at_ms}" if undone_at_ms else ""
    return member_id(member_id(caller_id, f"{since_ms}{undone}"), name)


def digest_of(members: Sequence[FlowMember]) -> str:
    """Return what tells apart what is done with other arguments; options of a run, as its retries, may change."""
    digest = hashlib.sha256()
    for member in members:
        edges = "".join(f"\0{each.name}\0{each.into}" for each in member.after)
        digest.update(f"{member.name}\0{member.kind}\0{len(member.input.data)}{edges}\0".encode())
        digest.update(member.input.data)
    return digest.hexdigest()[:32]


def namings(
    members: Sequence[FlowMember], formerly: Mapping[str, Sequence[str]]
) -> Iterator[Sequence[FlowMember]]:
    """Return the members of a call as they are, and then as they were under the former names of their tasks."""
    yield members
    kinds = sorted({each.kind for each in members} & formerly.keys())
    for names in islice(product(*((kind, *formerly[kind]) for kind in kinds)), 1, NAMINGS_MAX):
        former: dict[str, str] = dict(zip(kinds, names, strict=True))
        yield [_rename(each, former) for each in members]


def _rename(member: FlowMember, kinds: Mapping[str, str]) -> FlowMember:
    def rename(name: str) -> str:
        """A member's default name has that of its task between colons."""
        for kind, former in kinds.items():
            if f":{kind}:" in f":{name}:":
                return f":{name}:".replace(f":{kind}:", f":{former}:", 1)[1:-1]
        return name

    after = tuple(replace(each, name=rename(each.name)) for each in member.after)
    return replace(member, name=rename(member.name), kind=kinds.get(member.kind, member.kind), after=after)
