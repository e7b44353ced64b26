"""Decides when nodes that are refused as old copies are accepted after all.

Node A *refuses* node B if B's handshake shows less progress than A has recorded (`groups.directory_checks`).
A is then the *newer* one. One refusal takes B out of service. If a whole cluster is put back from snapshots
of different ages, the newest node would refuse all others for ever. So the nodes follow these rules:

1. A node tells all its peers whom it refuses, at each refused handshake and on each new link. The copy
   repeats that to its own peers, which do not hear a refuser that they refuse themselves.
2. A node that knows of so many copies that the rest of a group is no majority *accepts* them: it forgets
   their recorded progress, so that their next handshakes pass. Only a fresh refusal shows a copy.
3. If it hears that another node still refuses one of them, it answers with its decision, once its own link
   to that copy is up. The other node follows. If the copy may have restarted, it must first pass a handshake
   again, because the decision does not cover a second rollback.
4. It tells the copies that it had refused itself to replicate only with it until their groups have leaders.
   Two copies must not elect one of themselves, which would reuse a term or contradict the newest.
5. If the newest returns only after the copies have served, there are two histories, and its refusals are
   void. It gets no vote (`protocols.raft.committed_terms`), and stops when their leader contradicts it.

Invariant: unless there are two histories, a copy is accepted only if some node has seen recent refusals of so
many nodes that a group cannot work without them. An absent node is not known to be a copy, so absence never
contributes. Nor does a copy that nobody refuses: two copies of different ages without their third node look
like one copy and a current node, and do not serve. Conversely, if all members run and stay connected, the
copies that stay refused leave a majority.

Nothing here reads a socket or the clock, so a test can enumerate the orders of events. `OldCopies` observes,
calls `step`, and performs the actions. See docs/decisions/055-old-copies.md for the rest of the guard.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from comity.node.groups.directory_checks import old_copy_rejection
from comity.node.runtime.own_state import OwnState, Standing
from comity.replica import NEVER, NodeId
from comity.units import MILLISECOND_NS, SECOND_NS

EVIDENCE_NS = 5 * SECOND_NS
"""How long a refusal shows that a node runs on a copy. A running node retries more often than this."""
ELECTION_WAIT_NS = 5 * SECOND_NS
"""How long an accepted copy waits for leaders. A group without a newer member cannot elect one meanwhile."""
LEADER_CHECK_NS = 100 * MILLISECOND_NS
FOLLOW_NS = 60 * SECOND_NS
"""How long other nodes can follow the decision to accept copies, and how long it covers further ones."""


@dataclass(frozen=True)
class State:
    """What one process knows. `step` never changes the mappings in place."""

    # About the others
    refused: frozenset[NodeId] = frozenset()
    """The copies that this node refuses."""
    known_ns: Mapping[NodeId, int] = field(default_factory=dict)
    """When each other node was last refused, here or elsewhere. Its acceptance here removes it."""
    latest_copy_ns: int = 0
    """When a node last became known as a copy."""
    decided_ns: Mapping[NodeId, int] = field(default_factory=dict)
    """When each copy was accepted, unless this node has refused one of them again since."""
    electing_until_ns: Mapping[NodeId, int] = field(default_factory=dict)
    """For each copy of rule 4, until when a new link to it repeats `Notice.AWAIT_LEADERS`."""

    # About itself
    refusers: frozenset[NodeId] = frozenset()
    """The peers that refuse this node. Each leaves the set when it lets a handshake pass."""
    newer_members: frozenset[NodeId] = frozenset()
    """The peers that have told this node to await leaders."""
    wait_until_ns: int = 0
    """When it stops waiting for leaders."""
    contradiction: str | None = None
    """Why it must stop, once a leader has contradicted it."""


@dataclass(frozen=True)
class Quorum:
    """The nodes of one group. A group that is changing its members has two such sets."""

    nodes: Sequence[NodeId]
    one_suffices: bool = False
    """Whether the group works with any one of them, as a chain does, and needs no majority."""

    def needs(self, copies: Collection[NodeId]) -> bool:
        """Return whether too few nodes remain without the copies."""
        remaining = len(set(self.nodes).difference(copies))
        return bool(self.nodes) and remaining <= (0 if self.one_suffices else len(self.nodes) // 2)


@dataclass(frozen=True, kw_only=True)
class Observed:
    """The situation of the node at an event."""

    node: NodeId
    now_ns: int
    members: Collection[NodeId]
    up: Collection[NodeId]
    """The peers to which this node's link is up, so they have let its handshake pass."""
    ever_passed: Collection[NodeId]
    """The peers whose handshake this process has let pass at any time."""
    lost_since_passed: Collection[NodeId]
    """The peers to which the link has been down since their last handshake passed. Each may have restarted on
    a directory that this node has not checked yet.
    """
    metadata_quorums: Sequence[Quorum]
    shard_quorums: Iterable[Quorum]
    """Those of all keyspaces. A step reads them at most once, and seldom, so they may be generated."""
    other_history_ns: int
    """When a replica here last met a candidate that lacks its committed entries although its log is newer."""
    has_leaders: bool
    """Whether each of this node's replicas with a log knows a leader."""


class Notice(Enum):
    """The messages between the nodes."""

    REFUSED = auto()
    ACCEPTED = auto()
    AWAIT_LEADERS = auto()


# -- events


@dataclass(frozen=True)
class Handshake:
    """A peer's handshake has been refused here as that of a copy, or has passed."""

    peer: NodeId
    is_refused: bool


@dataclass(frozen=True)
class LinkUp:
    """A peer has let this node's handshake pass."""

    peer: NodeId


@dataclass(frozen=True)
class Received:
    """A peer has sent a notice about a copy."""

    peer: NodeId
    notice: Notice
    copy: NodeId


@dataclass(frozen=True)
class LeaderCheck:
    """The time of `CheckLeaders` has come."""


@dataclass(frozen=True)
class Contradicted:
    """A leader's log conflicts with entries that this node has committed."""

    reason: str


Event = Handshake | LinkUp | Received | LeaderCheck | Contradicted

# -- actions


@dataclass(frozen=True)
class Send:
    """Send a peer a notice about a copy. It is lost if the link is down."""

    peer: NodeId
    notice: Notice
    copy: NodeId


@dataclass(frozen=True)
class Accept:
    """Forget a copy's recorded progress, and report that writes may be lost."""

    copy: NodeId


@dataclass(frozen=True)
class UpdateOwnState:
    """Adopt the result of `own_state`."""


@dataclass(frozen=True)
class CheckLeaders:
    """Set the time of the next `LeaderCheck`, which may be `NEVER`."""

    at_ns: int


@dataclass(frozen=True)
class Stop:
    """Stop the node with `State.contradiction`, after a delay that may be 0."""

    delay_ns: int


Action = Send | Accept | UpdateOwnState | CheckLeaders | Stop
Step = tuple[State, list[Action]]


def own_state(state: State, node: NodeId, believes_one_peer: bool) -> OwnState:
    """Return how far a node takes part. One with a Byzantine keyspace believes no single peer's notice."""
    if state.contradiction is not None:
        return OwnState(Standing.CONTRADICTED, 0, state.contradiction, state.newer_members)
    if state.refusers and believes_one_peer:
        return OwnState(Standing.REFUSED, min(state.refusers), old_copy_rejection(node), state.newer_members)
    if state.newer_members and believes_one_peer:
        return OwnState(Standing.AWAITING_LEADERS, newer_members=state.newer_members)
    return OwnState()


def step(state: State, event: Event, observed: Observed) -> Step:
    """Return the next state, and the actions to perform in order."""
    match event:
        case Handshake(peer, is_refused):
            return _refuse(state, peer, observed) if is_refused else (_no_longer_a_copy(state, peer), [])
        case LinkUp(peer):
            return _link_up(state, peer, observed)
        case Received(peer, Notice.REFUSED, copy):
            return _hear_refusal(state, peer, copy, observed)
        case Received(peer, Notice.ACCEPTED, copy):
            return _follow(state, peer, copy, observed)
        case Received(peer):
            until_ns = observed.now_ns + ELECTION_WAIT_NS
            state = replace(state, newer_members=state.newer_members | {peer}, wait_until_ns=until_ns)
            return _check_leaders(state, observed)
        case LeaderCheck():
            return _check_leaders(state, observed)
        case Contradicted(reason):
            return _give_way(state, reason, observed)


# -- rule 1: refusals


def _refuse(state: State, copy: NodeId, observed: Observed) -> Step:
    if copy in state.decided_ns:  # This is another rollback, which the earlier decision does not cover.
        state = replace(state, decided_ns={})
    state, actions = _count_copy(replace(state, refused=state.refused | {copy}), copy, observed)
    return state, actions + (_tell_all(copy, observed) if copy in state.refused else [])


def _tell_all(copy: NodeId, observed: Observed) -> list[Action]:
    return [Send(peer, Notice.REFUSED, copy) for peer in sorted(observed.up)]


def _link_up(state: State, peer: NodeId, observed: Observed) -> Step:
    actions: list[Action] = []
    if peer in state.refusers:
        state = replace(state, refusers=state.refusers - {peer})
        actions.append(UpdateOwnState())
    copies = (copy for copy in sorted(state.refused) if _is_known_copy(state, copy, observed))
    actions += [Send(peer, Notice.REFUSED, copy) for copy in copies]
    return state, actions + _tell_to_await_leaders(state, peer, observed)


def _hear_refusal(state: State, peer: NodeId, copy: NodeId, observed: Observed) -> Step:
    if copy == observed.node:
        if peer in observed.up:  # The notice is outdated, because the peer has let a handshake pass since.
            return state, []
        state = replace(state, refusers=state.refusers | {peer})
        return state, [UpdateOwnState(), *_tell_all(copy, observed)]
    if copy in _just_accepted(state, observed):
        is_same_copy = copy in observed.up and copy not in observed.lost_since_passed
        return state, [Send(peer, Notice.ACCEPTED, copy)] if is_same_copy else []
    return _count_copy(state, copy, observed) if copy in observed.members else (state, [])


# -- rules 2 and 3: acceptance


def _is_known_copy(state: State, node: NodeId, observed: Observed) -> bool:
    return node in state.known_ns and observed.now_ns - state.known_ns[node] < EVIDENCE_NS


def _just_accepted(state: State, observed: Observed) -> list[NodeId]:
    return [node for node, at_ns in state.decided_ns.items() if observed.now_ns - at_ns < FOLLOW_NS]


def _count_copy(state: State, copy: NodeId, observed: Observed) -> Step:
    """Note that a node runs on a copy, and accept all known copies if no majority is left.

    A node that was refused elsewhere may have been accepted since, which no notice says. So only the copies
    count that have been refused since the latest one became known.
    """
    now_ns = observed.now_ns
    if not _is_known_copy(state, copy, observed):
        state = replace(state, latest_copy_ns=now_ns)
    state = replace(state, known_ns={**state.known_ns, copy: now_ns})
    since_ns = max(state.latest_copy_ns, now_ns - EVIDENCE_NS)
    copies = [each for each in sorted(state.known_ns) if state.known_ns[each] >= since_ns]
    if _knows_two_histories(state, observed):
        return _accept(state, copies, observed)
    # A node that this process has never let pass may be a late part of the same restore.
    earlier = [] if copy in observed.ever_passed else _just_accepted(state, observed)
    if not _leaves_no_majority(copies + earlier, observed):
        return state, []
    actions: list[Action] = []
    for each in copies:
        if each in state.refused:  # Only then is this node known to be the newer one.
            electing = {**state.electing_until_ns, each: now_ns + ELECTION_WAIT_NS}
            state = replace(state, electing_until_ns=electing)
            actions += _tell_to_await_leaders(state, each, observed)
        state, accepting = _accept(state, [each], observed)
        actions += accepting
    return state, actions


def _leaves_no_majority(copies: list[NodeId], observed: Observed) -> bool:
    """Return whether the metadata group, or for several copies any group, cannot work without them."""
    if any(quorum.needs(copies) for quorum in observed.metadata_quorums):
        return True
    # One keyspace with a single replica must not make every other count that node's copy.
    return len(set(copies)) > 1 and any(quorum.needs(copies) for quorum in observed.shard_quorums)


def _follow(state: State, peer: NodeId, copy: NodeId, observed: Observed) -> Step:
    if copy in state.refused and copy != peer:  # No node accepts itself.
        return _accept(state, [copy], observed)
    return state, []


def _accept(state: State, copies: list[NodeId], observed: Observed) -> Step:
    for copy in copies:
        state = _no_longer_a_copy(state, copy)
    decided_ns = {**state.decided_ns, **dict.fromkeys(copies, observed.now_ns)}
    return replace(state, decided_ns=decided_ns), [Accept(copy) for copy in copies]


def _no_longer_a_copy(state: State, node: NodeId) -> State:
    known_ns = {each: at_ns for each, at_ns in state.known_ns.items() if each != node}
    return replace(state, refused=state.refused - {node}, known_ns=known_ns)


# -- rule 4: the wait for leaders


def _tell_to_await_leaders(state: State, copy: NodeId, observed: Observed) -> list[Action]:
    is_electing = observed.now_ns < state.electing_until_ns.get(copy, 0)
    return [Send(copy, Notice.AWAIT_LEADERS, copy)] if is_electing and copy in observed.up else []


def _check_leaders(state: State, observed: Observed) -> Step:
    if observed.now_ns >= state.wait_until_ns or observed.has_leaders:
        state = replace(state, newer_members=frozenset())
    next_ns = observed.now_ns + LEADER_CHECK_NS if state.newer_members else NEVER
    return state, [CheckLeaders(next_ns), UpdateOwnState()]


# -- rule 5: two histories


def _knows_two_histories(state: State, observed: Observed) -> bool:
    return state.contradiction is not None or observed.other_history_ns > observed.now_ns - EVIDENCE_NS


def _give_way(state: State, reason: str, observed: Observed) -> Step:
    """Stop this node. If it has refused copies, first leave the service and let them connect, because they
    would otherwise stay out of service themselves.
    """
    if state.contradiction is not None:
        return state, []
    state = replace(state, contradiction=reason)
    if not (state.refused or _just_accepted(state, observed)):
        return state, [Stop(0)]
    state, actions = _accept(replace(state, electing_until_ns={}), sorted(state.refused), observed)
    return state, [*actions, UpdateOwnState(), Stop(EVIDENCE_NS)]
