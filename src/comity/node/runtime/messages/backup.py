"""The msgpack requests and responses that the backup process exchanges with a node through COMITY.BACKUP."""

from typing import Annotated

import msgspec

from comity.node.runtime.messages.scrub import Divergence
from comity.replica import Committed
from comity.store.payloads.batches import Natural
from comity.version import __version__

CLUSTER_ID_SETTING, SESSION_ID_SETTING = "comity-backup-of", "comity-backup-run"
"""The names of the settings that hold the cluster's ID in its backups, and the ID of the running backup."""
EXPORT_RUN = "export"
"""The run ID with which an export asks for a session of its own."""
CHECK_TARGET = "CHECK"
"""The argument of COMITY.BACKUP that asks the backup process to check its target now."""
IS_MISSING = "MISSING"
"""The argument of COMITY.BACKUP that asks whether the node expects a backup that has never started."""
STANDBY_FORMAT = "STANDBY"
"""The argument of COMITY.BACKUP after which a follower gives its standby's identity and format."""
NEVER_STARTED = (
    "the cluster should have a backup, but none has started; start its service and read its log, or to do "
    "without a backup, run `comity backup stop`"
)
MAX_KEYS = 1000
"""The maximum number of keys in a `Read`, and the number of records after which a `ScanKeys` page is full."""
MAX_HOLD_MS = 600
"""The longest pause of writes that a `BarrierPlan` may allow."""
MAX_REPLY_BYTES = 1 << 20
"""The soft size limit of a reply: its last entry or value may exceed it."""
MAX_FETCH_SCALE = 8
MAX_CHUNKS_PER_READ = 4
MAX_CHUNKS_IN_FLIGHT = 64
"""The limit on the snapshot chunks that a reader has requested and not received."""
MAX_OPEN_SNAPSHOTS = 16
"""The number of snapshots that a node keeps open for one reader."""

Position = tuple[Natural, Natural]
"""(term, index) of an entry."""
ANY_TERM = (1 << 62) - 1
"""In a `Fetch`, matches every term."""
CHECKSUM_PREFIX = b"checksum:"
"""If a `Fetch` with `ANY_TERM` wants only the newest entry that has expired, it gets a no-op instead. The
payload is this, and the checksum of the last command up to there, in decimal.
"""
Text = Annotated[str, msgspec.Meta(max_length=1000)]


class Progress(msgspec.Struct, frozen=True):
    """The status of a backup. `age_ms` is the age of the newest complete recovery point, or of the backup
    session if it has none yet.
    """

    target: Text = msgspec.field(name="target", default="")
    process: Text = msgspec.field(name="process", default="")
    """The process ID and the host name of the backup process."""
    newest_ms: Natural = msgspec.field(name="newest_ms", default=0)
    """The Unix time of the newest complete recovery point, or 0 if there is none."""
    age_ms: Natural = msgspec.field(name="age_ms", default=0)
    waiting_bytes: Natural = msgspec.field(name="waiting_bytes", default=0)
    """The size of the data that the backup process has not uploaded yet."""
    trouble: Text = msgspec.field(name="trouble", default="")
    """The last error of the backup process, or an empty string."""
    verified_ms: Natural = msgspec.field(name="verified_ms", default=0)
    """The Unix time of the last successful verification by this process, or 0 if there was none."""
    refuted: Text = msgspec.field(name="refuted", default="")
    """Why the last verification failed; empty if it succeeded."""
    warning: Text = msgspec.field(name="warning", default="")
    """Why the newest recovery point, although complete, may lack acknowledged writes."""
    for_standby: bool = msgspec.field(name="for_standby", default=False)
    """Whether recovery points are stored even while the cluster is idle."""
    damage: Text = msgspec.field(name="damage", default="")
    """Why the newest recovery point cannot be restored, in which case `newest_ms` is 0."""
    recent_loss: Text = msgspec.field(name="recent_loss", default="")
    """Which objects the target has recently lost, even if new snapshots have replaced them."""
    checked_age_ms: Natural | None = msgspec.field(name="checked_age_ms", default=None)
    """The time since the last successful check of the target's objects began, or None if there was none."""
    version: Text = msgspec.field(name="version", default="")
    """The version of the backup process."""
    is_outdated: bool = msgspec.field(name="is_outdated", default=False)
    """Whether the backup process is older than the node, which sets this field."""
    copied_bytes: Natural = msgspec.field(name="copied_bytes", default=0)
    """How much has been copied of the snapshots in progress, and of a long stretch of the logs."""
    cleanup_error: Text = msgspec.field(name="cleanup_error", default="")
    """Why expired or compacted objects stay in the target."""
    login_error: Text = msgspec.field(name="login_error", default="")
    """Why the nodes reject new connections of the process."""
    disk_machine: Text = msgspec.field(name="disk_machine", default="")
    """The machine whose own disk has the target, if any."""
    suspect_points: Text = msgspec.field(name="suspect_points", default="")
    """Which recovery points may have copied a wrong replica."""
    uncovered: Text = msgspec.field(name="uncovered", default="")
    """The keyspaces in external backends, which the backup lacks."""
    open_choices: Text = msgspec.field(name="open_choices", default="")
    """What the backup exposes or lacks without the operator's consent."""

    @property
    def pid(self) -> int | None:
        """The ID of the backup process, or None if `process` names none."""
        number = self.process.partition(" on ")[0]
        return int(number) if number.isdecimal() else None

    @property
    def host(self) -> str:
        """The name of the backup process's host, or "" if `process` names none."""
        return self.process.partition(" on ")[2]


def export_progress() -> Progress:
    """Return what an export or a follower reports: only its release, for which an upgrade may wait."""
    return Progress(version=__version__)


class Request(msgspec.Struct, frozen=True, array_like=True):
    """The base class of all backup requests."""


class GetCatalogue(Request, frozen=True, tag="Greet"):
    """A request for the cluster's groups and addresses, answered with a `Greeting`.

    `run` is the ID of the running backup. `version` is the first catalogue version that the sender does not
    know. `fetched` has, for each group, the index up to which the node may discard buffered entries.
    """

    run: Text
    version: int
    fetched: dict[int, Natural]
    progress: Progress


class Group(msgspec.Struct, frozen=True, array_like=True):
    """The description of a replication group that a backup needs in order to copy it.

    `nodes` are its replicas, if the metadata group assigns them. `holders` is the replication factor of a
    leaderless group, otherwise 0. `fixed` is true for a group that is not in the catalogue.
    """

    name: str
    replication: str
    level: str
    ordered: bool = False
    nodes: tuple[int, ...] = ()
    holders: int = 0
    fixed: bool = False
    write_quorum: int = 0
    """The number of replicas that have a write when it is acknowledged. It is 0 for a group with a log."""


class Greeting(msgspec.Struct, frozen=True, array_like=True):
    """The response to `GetCatalogue`. `run` is the ID of the backup that the node is configured to serve, and
    `version` its catalogue version. `groups` is keyed by group ID, and None if the sender is up to date.
    """

    node: int
    incarnation: int
    run: str
    version: int
    addresses: dict[int, str]
    groups: dict[int, Group] | None
    heard: tuple[int, ...] | None = None
    """The peers that this node has heard from recently; None if the response omits them."""
    format: int = 7
    """The cluster format version that the node writes. The default is that of the release that omits it."""
    waiter: int = 0
    """The number of the latest command that waits for `PointStored`, or 0 if none does."""
    directories: tuple[str, ...] | None = None
    """The random names of the members' data directories, which tell clusters apart. Only exports get them."""
    leads: tuple[int, ...] = ()
    """The groups whose logs this node leads."""
    wants_check: bool = False
    """Whether the node has received `CHECK_TARGET` since its last response."""
    wall_ms: int = 0
    """The node's corrected Unix time, or 0 until it has checked its clock."""
    divergences: tuple[Divergence, ...] = ()
    """What scrubs have found in this node's groups."""
    is_encrypted: bool | None = None
    """Whether the node encrypts its data at rest; None from a node that is too old for this release."""
    external: tuple[str, ...] = ()
    """With `groups`, the labels of the keyspaces in external backends."""


class PointStored(Request, frozen=True, tag="Stored"):
    """Tells a node that the backup has stored a recovery point, which began after a `Greeting` with `waiter`.

    `at_ms` is the point's time, and `inexact` has the groups whose copies are missing or out of date in it.
    """

    waiter: int
    at_ms: Natural
    inexact: tuple[int, ...]


class PauseWrites(Request, frozen=True, tag="Hold"):
    """A request to start a write barrier: the node proposes nothing until `ResumeWrites` or a short
    timeout.
    """


class ResumeWrites(Request, frozen=True, tag="Release"):
    """A request to end the write barrier, answered with the `LogPosition` of each log."""


class BarrierPlan(msgspec.Struct, frozen=True, array_like=True):
    """A barrier among `nodes`, with a random `number`. Each of the `leaders` pauses its proposals until it
    knows that all have paused, but for at most `hold_ms`.
    """

    number: Natural
    nodes: Annotated[tuple[Natural, ...], msgspec.Meta(max_length=1024)]
    leaders: Annotated[tuple[Natural, ...], msgspec.Meta(min_length=1, max_length=1024)]
    hold_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_HOLD_MS)]


class JoinBarrier(Request, frozen=True, tag="Join"):
    """A request to take part in a barrier after `delay_ms`. It is answered with the
    `LogPosition` of each log, or with None if some leader was not heard from.
    """

    plan: BarrierPlan
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_HOLD_MS)]


class LogPosition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a log replica at the end of a write barrier.

    `still` is true if all commands up to the log's `end` were proposed before the barrier. `voters` has one
    set of nodes, or two during a membership change. Every committed entry is on a majority of each set.
    """

    end: Position
    applied: Position
    leads: bool
    still: bool
    voters: tuple[tuple[int, ...], ...]


class Fetch(Request, frozen=True, tag="Fetch"):
    """A request for applied entries, answered with a list for each group, or None if they were discarded.

    `wanted` has, for each group, the position after which to start and the last index to include.
    """

    wanted: dict[int, tuple[Position, Natural]]


class FetchMore(Fetch, frozen=True, tag="FetchMore"):
    """A `Fetch` whose reply may have `scale` times `MAX_REPLY_BYTES`."""

    scale: Annotated[int, msgspec.Meta(ge=1, le=MAX_FETCH_SCALE)]


Fetched = dict[int, list[Committed] | None]


class ReadSnapshot(Request, frozen=True, tag="Lend"):
    """A request for the chunk at `cursor` of a group's snapshot, answered with None if it is unavailable. See
    `SnapshotSender`.
    """

    group: int
    cursor: bytes
    index: Natural


class ContinueSnapshot(Request, frozen=True, tag="Continue"):
    """A request for the next `count` chunks of the snapshot that was last read.

    It needs no cursor, so it can be sent before earlier chunks arrive. The response lists (cursor, chunk)
    pairs, and is empty if the snapshot has ended or is unavailable.
    """

    group: int
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHUNKS_PER_READ)]


class Sample(Request, frozen=True, tag="Sample"):
    """A request for a group's last applied position and a digest of some keys at that position."""

    group: int


class Changed(Request, frozen=True, tag="Changed"):
    """A request for the keys of a leaderless group that were written since the previous such request.
    `number` is the request's sequence number.

    The response is None if the node does not know those keys, as when it missed request `number - 1`.
    """

    group: int
    number: Natural


class ScanKeys(Request, frozen=True, tag="Walk"):
    """A request for a page of (hash, key) pairs of a leaderless group, starting at hash `position`.

    The response also has the hash at which the next page starts, or None after the last.
    """

    group: int
    position: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


KeyPage = tuple[list[tuple[bytes, bytes]], bytes | None]


class Read(Request, frozen=True, tag="Read"):
    """A request for the values of keys in a leaderless group, each as the commands that recreate it.

    The response may cover only some of the keys.
    """

    group: int
    keys: Annotated[list[bytes], msgspec.Meta(max_length=MAX_KEYS)]


Values = dict[bytes, list[list[bytes]]]

encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(
    GetCatalogue
    | PointStored
    | PauseWrites
    | ResumeWrites
    | JoinBarrier
    | Fetch
    | FetchMore
    | ContinueSnapshot
    | ReadSnapshot
    | Sample
    | Changed
    | ScanKeys
    | Read
).decode
