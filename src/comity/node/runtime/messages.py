"""The messages between nodes, beside those of the protocols that they carry."""

from __future__ import annotations

from typing import Annotated, Any, TypeVar, cast

import msgspec

from comity.node.runtime.backup_messages import Progress
from comity.placement import UNLABELLED, Machine

Natural = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
Word = Annotated[str, msgspec.Meta(max_length=1000)]

KIND_CORE = 0
"""A message of the group's own protocol, opaque here."""
KIND_FORWARD = 1
"""Batches of clients' commands for the leader to propose: a `Forward`."""
KIND_DECLINE = 2
"""They were not taken: a `NotLeader`."""
KIND_RELAY = 4
"""Commands of a client for a keyspace that the receiver holds: a `Relay`."""
KIND_RELAYED = 5
"""Their answers: a `Relayed`."""
KIND_REPORT = 3
"""A node reports to the leader of the control group: a `NodeReport`."""
KIND_ALIVE = 7
"""A sign of life, empty. Any other message is one too."""
KIND_SCRIPT = 9
"""A client has a script: a `Script`."""
KIND_PUBLICATION = 8
"""A client has published a message: a `Publication`."""
KIND_AUDIT = 10
"""How far the sender's audit log is: an `AuditHead`."""
KIND_LEAVING_ASKED = 11
"""Which keys are there, of registers that are to be in another group? A `DirtyKeysRequest`."""
KIND_LEAVING_TOLD = 12
"""The answer, a `DirtyKeysResponse`."""
KIND_TIME = 13
"""What comes next may be the consequence of an event of that time: an `EventTime`."""
KIND_LOOK = 14
"""How is it at yours? A `StatusRequest`."""
KIND_SIGHT = 15
"""The answer, a `NodeStatus`."""
KIND_TRACED = 16
"""An entry of a log that comes with this frame is followed: a `Traced`."""
KIND_SPANS_ASKED = 17
"""What do you know of a trace? A `SpansRequest`."""
KIND_SPANS_TOLD = 18
"""The answer, a `SpansResponse`."""
KIND_SYSTEM_CLOCK_REQUEST = 24
"""Asks for the receiver's clock: a `SystemClockRequest`. Sent only to nodes that read format 8."""
KIND_SYSTEM_CLOCK_REPLY = 25
"""The answer, a `SystemClockReply`."""
KIND_PAGE_REQUEST = 30
"""Asks for a page of a leaderless replica's keys: a `PageRequest`. Since format 8, like the next three."""
KIND_PAGE_REPLY = 31
"""The answer, a `PageReply`."""
KIND_CLOCK_REQUEST = 32
"""A request for the time of a leaderless replica. The body is empty."""
KIND_CLOCK_REPLY = 33
"""The answer, a `ClockReply`."""
KIND_STRANGER = 6
"""The receiver speaks as a member of the control group, and is none: a `NotAMember`."""


class Position(msgspec.Struct, frozen=True, array_like=True):
    """Of one group on the reporting node. epoch: of the view it has adopted. settled, caught_up, position: as
    its core says."""

    epoch: int
    settled: int
    caught_up: tuple[int, ...]
    position: tuple[int, int]


class MigrationProgress(msgspec.Struct, frozen=True, array_like=True):
    """Of one source of a move, by a node that sees to it, or could: of a log its leader. since: of the move's
    stage that this is about. drives: whether it sees to it. done: whether that stage can end. brought: how
    many keys. floors: by target, what has to be seen there. trouble: why it does not get on; impossible: why
    it never will. compared: how many keys were found at the targets as they are here."""

    since: int
    drives: bool
    done: bool = False
    brought: int = 0
    floors: dict[int, bytes] = {}
    trouble: str = ""
    impossible: str = ""
    compared: int = 0


class DirtyKeysRequest(msgspec.Struct, frozen=True, array_like=True):
    """Which keys of registers have you written? move: to which group, for one may be given up. number: of the
    question; the same is answered alike. since: the version of the catalogue from which on nothing is
    taken. rewound: whether all keys are wanted a second time."""

    move: int
    number: int
    since: int
    rewound: bool = False


class DirtyKeysResponse(msgspec.Struct, frozen=True, array_like=True):
    """The next of them. more: whether there are more. over: whether there will be none. token: of all that
    this replica has. lost: it was started anew, and does not know. changed: so many of the keys are told for
    they were written; the others were there."""

    move: int
    number: int
    keys: list[bytes]
    more: bool
    over: bool = False
    token: bytes = b""
    lost: bool = False
    changed: int = 0


class PageRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for the keys that match a pattern among `count` cells from the hash `position` on. Only a replica
    in the view `epoch` answers. incarnation, number: identify the request."""

    incarnation: Natural
    number: Natural
    epoch: Natural
    position: Annotated[int, msgspec.Meta(ge=0)]
    count: Natural
    pattern: bytes


class ListedKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key as one replica has it. place: its hash. type_name: empty for a tombstone."""

    place: int
    key: bytes
    version: tuple[int, int]
    type_name: bytes
    expires_ms: int


class PageReply(msgspec.Struct, frozen=True, array_like=True):
    """A page of keys. following: the hash at which the next page starts, 0 after the last."""

    incarnation: Natural
    number: Natural
    keys: list[ListedKey]
    following: Annotated[int, msgspec.Meta(ge=0)]


class ClockReply(msgspec.Struct, frozen=True, array_like=True):
    """The sender's Unix time."""

    wall_ms: int


class Load(msgspec.Struct, frozen=True, array_like=True):
    """What a node has to do. busy: thousandths of its time. commands: a second, by the number of the
    group; bytes: that it has there."""

    busy: int
    commands: dict[int, int]
    bytes: dict[int, int]


class NodeReport(msgspec.Struct, frozen=True, array_like=True):
    """Also a sign of life. version: of the catalogue, confirmed: nothing is served here any more under an
    older one. incarnation, sequence: of the sender's reports. fsync_ns: a high percentile of its last log
    writes, 0 for none; heard: of every peer it heard, how long ago. behind: groups whose log it has, and much
    of it yet to apply."""

    version: int
    groups: dict[int, Position]
    incarnation: int
    sequence: int
    fsync_ns: int
    heard: dict[int, int]
    moves: dict[int, MigrationProgress] = {}
    """By the number of the source."""
    machine: Machine = UNLABELLED
    load: Load | None = None
    behind: tuple[int, ...] = ()


class Relay(msgspec.Struct, frozen=True, array_like=True):
    """Commands on keys of one keyspace. incarnation, request: the sender's, the latter higher with every
    relay. protocol: the RESP version of the replies. level: what is asked for. token: what the session has
    seen. quorums: of reads and writes, 0 for the keyspace's own. user: whose rights hold for what scripts do,
    b"" where that is no matter; all else was looked at where it came. importing: whether these are keys that
    are to be there, from another group. choosy: whether another holder can be asked, should this one have
    much to apply first. trace: of what this is a part, see `comity.node.runtime`."""

    incarnation: int
    request: int
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    level: str
    token: bytes
    commands: list[Annotated[list[bytes], msgspec.Meta(min_length=1)]]
    quorums: tuple[int, int] = (0, 0)
    user: bytes = b""
    importing: bool = False
    choosy: bool = False
    trace: Word = ""


class Relayed(msgspec.Struct, frozen=True, array_like=True):
    """Their answers, one a command. incarnation, request: of the relay. token: what the session has
    seen now."""

    incarnation: int
    request: int
    replies: list[bytes]
    token: bytes


class Script(msgspec.Struct, frozen=True, array_like=True):
    """What clients may send the SHA-1 of from now on."""

    text: bytes


class Publication(msgspec.Struct, frozen=True, array_like=True):
    """A message for whoever listens to the channel."""

    channel: bytes
    message: bytes
    sharded: bool
    incarnation: int = 0
    number: int = 0
    """Higher with each message of a node, so that none is told twice."""


class AuditHead(msgspec.Struct, frozen=True, array_like=True):
    """The last line of an audit log, and its digest."""

    number: int
    digest: str


class EventTime(msgspec.Struct, frozen=True, array_like=True):
    """Of the last event that the sender knows of, see `comity.clocks.HybridTime`."""

    at: Natural


class SystemClockRequest(msgspec.Struct, frozen=True, array_like=True):
    """steps: how often the sender's system clock has been stepped. sent_ns: its monotonic clock."""

    incarnation: int
    steps: int
    sent_ns: int


class SystemClockReply(msgspec.Struct, frozen=True, array_like=True):
    """system_ms: the sender's system clock. confirmed_ms: the time it uses, if a majority confirmed it."""

    request: SystemClockRequest
    steps: int
    system_ms: Annotated[int, msgspec.Meta(ge=0, lt=1 << 44)]
    confirmed_ms: Annotated[int, msgspec.Meta(ge=0, lt=1 << 44)] | None


class Event(msgspec.Struct, frozen=True, array_like=True):
    """Something that has happened at a node. at: a hybrid logical time; read as a number, nanoseconds since
    1970."""

    at: Natural
    node: int
    level: str
    name: str
    fields: dict[str, bool | int | float | str]


class StatusRequest(msgspec.Struct, frozen=True, array_like=True):
    """since: the time of the last event of the receiver that is known where it is asked."""

    since: int = 0


class GroupStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """A group as the node that tells of it has it. lacks: by other node, how many entries of the log that
    does not have yet. commands: how many clients have given to it here. trouble: why it cannot be served."""

    number: int = msgspec.field(name="number")
    role: str = msgspec.field(name="role")
    leader: int = msgspec.field(name="leader", default=0)
    lacks: dict[int, int] = msgspec.field(name="lacks", default={})
    waiting: int = msgspec.field(name="waiting", default=0)
    bytes: int = msgspec.field(name="bytes", default=0)
    commands: int = msgspec.field(name="commands", default=0)
    trouble: str = msgspec.field(name="trouble", default="")
    ahead_ms: int = msgspec.field(name="ahead_ms", default=0)
    """How far the log's time is ahead of the node's, if that is enough to delay expiry."""


class SlowCommand(msgspec.Struct, frozen=True):
    """As SLOWLOG has it, its words put together."""

    at_s: int = msgspec.field(name="at_s")
    took_us: int = msgspec.field(name="took_us")
    words: str = msgspec.field(name="words")
    client: str = msgspec.field(name="client")


class Verdict(msgspec.Struct, frozen=True, omit_defaults=True):
    """What `comity watch` has found of a keyspace, since when, and as of when (Unix seconds). unavailable_ms:
    how long in all it could not be written or read. stale_ms: how old an answer was, at most, where it may
    be. history: where that of a broken promise is kept."""

    keyspace: Word = msgspec.field(name="keyspace")
    level: Word = msgspec.field(name="level")
    holds: bool = msgspec.field(name="holds")
    operations: Natural = msgspec.field(name="operations")
    since_s: Natural = msgspec.field(name="since_s")
    at_s: Natural = msgspec.field(name="at_s")
    p99_ms: Annotated[float, msgspec.Meta(ge=0, le=1e12)] = msgspec.field(name="p99_ms", default=0.0)
    unavailable_ms: Natural = msgspec.field(name="unavailable_ms", default=0)
    stale_ms: Natural = msgspec.field(name="stale_ms", default=0)
    history: Word = msgspec.field(name="history", default="")


class Span(msgspec.Struct, frozen=True, gc=False):
    """A step of a request, as OpenTelemetry has it. trace, span, parent: hexadecimal. began_us: since 1970.
    links: to other requests that it was a step of, each as a `traceparent`. failed: how, "" where it has
    not."""

    trace: Word = msgspec.field(name="trace")
    span: Word = msgspec.field(name="span")
    parent: Word = msgspec.field(name="parent")
    node: int = msgspec.field(name="node")
    name: Word = msgspec.field(name="name")
    began_us: int = msgspec.field(name="began_us")
    took_us: int = msgspec.field(name="took_us")
    fields: dict[Word, Word | int] = msgspec.field(name="fields")
    links: list[Word] = msgspec.field(name="links")
    failed: Word = msgspec.field(name="failed")


class Traced(msgspec.Struct, frozen=True, array_like=True):
    """index: of the entry. mark: of what its steps are a part, as a `traceparent`."""

    index: Natural
    mark: Word


class SpansRequest(msgspec.Struct, frozen=True, array_like=True):
    """trace: its name."""

    trace: Word


class SpansResponse(msgspec.Struct, frozen=True, array_like=True):
    """What the sender has of it."""

    trace: Word
    spans: Annotated[list[Span], msgspec.Meta(max_length=1000)]


class HotKey(msgspec.Struct, frozen=True, omit_defaults=True):
    """A key of which much is asked, or that is large. share: of the commands of a node."""

    key: Word = msgspec.field(name="key")
    share: float = msgspec.field(name="share", default=0.0)
    bytes: int = msgspec.field(name="bytes", default=0)


class NodeStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """How it is at a node. latency, sync: by command, and of writes of the log: the sum in nanoseconds, then
    how many took up to each of `metrics.BUCKETS_NS`, and longer. resent: batches that nobody has
    answered in time. spent_ns: how long it has had a processor; lacked_ns: how long it has waited for one.
    keys: that are hot or large. requests: the last that were traced, the newest first."""

    node: int = msgspec.field(name="node")
    version: str = msgspec.field(name="version")
    incarnation: int = msgspec.field(name="incarnation")
    at_ms: int = msgspec.field(name="at_ms")
    uptime_s: int = msgspec.field(name="uptime_s")
    ready: bool = msgspec.field(name="ready")
    health: str = msgspec.field(name="health")
    clients: int = msgspec.field(name="clients")
    linked: tuple[int, ...] = msgspec.field(name="linked")
    resent: int = msgspec.field(name="resent")
    spent_ns: int = msgspec.field(name="spent_ns")
    memory_bytes: int = msgspec.field(name="memory_bytes")
    disk_bytes: int = msgspec.field(name="disk_bytes")
    disk_free_bytes: int = msgspec.field(name="disk_free_bytes")
    certificate_ends_s: int = msgspec.field(name="certificate_ends_s")
    errors: dict[str, int] = msgspec.field(name="errors")
    latency: dict[str, tuple[int, ...]] = msgspec.field(name="latency")
    sync: tuple[int, ...] = msgspec.field(name="sync")
    groups: tuple[GroupStatus, ...] = msgspec.field(name="groups")
    slow: tuple[SlowCommand, ...] = msgspec.field(name="slow")
    events: tuple[Event, ...] = msgspec.field(name="events")
    verdicts: tuple[Verdict, ...] = msgspec.field(name="verdicts", default=())
    lacked_ns: int = msgspec.field(name="lacked_ns", default=0)
    keys: tuple[HotKey, ...] = msgspec.field(name="keys", default=())
    requests: tuple[Span, ...] = msgspec.field(name="requests", default=())
    backup: Progress | None = msgspec.field(name="backup", default=None)


class Forward(msgspec.Struct, frozen=True, array_like=True):
    """Batches, each encoded once by the node whose clients sent the commands. trace: of what they are a part,
    see `comity.node.runtime`."""

    batches: list[bytes]
    trace: Word = ""


class NotLeader(msgspec.Struct, frozen=True, array_like=True):
    """The receiver does not lead; who does, as far as it knows (0: nobody)."""

    leader: int


class NotAMember(msgspec.Struct, frozen=True, array_like=True):
    """The receiver was removed while it was away. index: up to where the sender has applied the
    control group's log; a receiver that has applied more knows better."""

    index: int


encode = msgspec.msgpack.Encoder().encode
"""The body of an envelope."""

_decoders: dict[type[msgspec.Struct], msgspec.msgpack.Decoder[Any]] = {
    kind: msgspec.msgpack.Decoder(kind)
    for kind in (
        *(Forward, NotLeader, NodeReport, Relay, Relayed, NotAMember, Publication, Script, AuditHead),
        *(PageRequest, PageReply, ClockReply),
        *(SystemClockRequest, SystemClockReply),
        *(
            DirtyKeysRequest,
            DirtyKeysResponse,
            EventTime,
            StatusRequest,
            NodeStatus,
            Traced,
            SpansRequest,
            SpansResponse,
        ),
    )
}
Message = TypeVar("Message", bound=msgspec.Struct)


def decode(kind: type[Message], body: bytes | memoryview) -> Message:
    """The message of that kind. Raises `msgspec.DecodeError` (or its `ValidationError`) on anything else."""
    try:
        return cast("Message", _decoders[kind].decode(body))
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"a string is not valid UTF-8: {error}") from None
