"""One node's view of the whole cluster: the reply to COMITY.CLUSTER and /cluster.

The fields are in the order of the JSON.
"""

from typing import Any

import msgspec

from comity.observe.absence import Absence
from comity.observe.availability import Availability
from comity.observe.tolerant import Reply, decode, prepare


class NodeView(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A member with its `Addresses`, and what was last heard from it."""

    node: int
    redis: str = msgspec.field(default_factory=str)
    peer: str = msgspec.field(default_factory=str)
    admin: str | None = None
    """Only the reporting node has one."""
    age_ms: int | None = None
    """The age of `sight`."""
    sight: dict[str, Any] | None = None
    """The member's last `NodeSample`, unless that is too old. `sample_in` decodes it."""
    labels: dict[str, str]


class ShardView(msgspec.Struct, frozen=True, omit_defaults=True):
    """One group of a keyspace."""

    number: int
    start: int | str
    """The first hash slot, or the first key."""
    nodes: list[int]
    """The nodes that hold it."""
    replicas: int
    """How many should."""
    copies_per_key: int | None = None
    """How many nodes store each key, unless all of them do."""


class KeyspaceView(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A keyspace and its shards."""

    name: str
    database: int
    replication: str
    level: str
    state: str
    stage: str
    trouble: str
    partition: str
    requested_shards: int | None = None
    """A Byzantine keyspace has none."""
    shards: list[ShardView]


def split_alert_name(name: str) -> tuple[str, str]:
    """Return the rule and the subject of an alert, whose name is such as "slow-disk node 3"."""
    rule, _, subject = name.partition(" ")
    return rule, subject


def node_in(subject: str) -> int | None:
    """Return the node that is the subject of an alert or a finding, or None if that is something else."""
    number = subject.removeprefix("node ")
    return int(number) if number != subject and number.isdecimal() else None


class ActiveAlert(msgspec.Struct, frozen=True):
    """An alert that has fired, and has not resolved."""

    name: str
    since_ms: int = 0
    text: str = ""

    @property
    def rule(self) -> str:
        """The name of the rule that has fired."""
        return split_alert_name(self.name)[0]

    @property
    def subject(self) -> str:
        """What the alert is about, such as "node 3" or "cluster"."""
        return split_alert_name(self.name)[1]

    @property
    def node(self) -> int | None:
        """The node that the alert is about, if any."""
        return node_in(self.subject)


class Decision(msgspec.Struct, frozen=True):
    """A change that the cluster has made by itself."""

    at_ms: int
    reason: str


class ClusterView(msgspec.Struct, frozen=True):
    """What `node` knows about the cluster at the Unix time `at_ms`."""

    node: int = 0
    at_ms: int = 0
    logs_ahead_ms: dict[str, int] = {}
    """By group, how far the log's time is ahead of the node's."""
    nodes: list[NodeView] = []
    absences: dict[str, Absence] = {}
    """By node ID."""
    newest_formats: dict[str, int] = {}
    """By node ID."""
    edges_ns: tuple[int, ...] = ()
    """The upper bounds of the histograms' buckets."""
    leader: int = 0
    availability: dict[str, Availability] = {}
    """By keyspace."""
    quorum_lost: str = ""
    quorum_remedy: str = ""
    version: int = 0
    """The version of the catalogue."""
    keyspaces: list[KeyspaceView] = []
    alerts: list[ActiveAlert] = []
    ineffective_settings: dict[str, list[str]] = {}
    remedies: dict[str, str] = {}
    machine_id: str = ""
    """A name for the node's machine, as in a backup's `disk_machine`."""
    in_container: bool = False
    """Whether the node runs in comity's image."""
    silences: dict[str, int] = {}
    """By rule, the end of its silence in Unix seconds, or 0 if it has none."""
    decisions: list[Decision] = []
    events: list[dict[str, Any]] = []
    """The new events, which only the dashboard reads."""
    heard: int = 0
    """The cursor with which to ask for later events."""

    def absence_of(self, node: int) -> Absence | None:
        """Return why a member is out of touch with the reporting node, if that says so."""
        return self.absences.get(str(node))


prepare(ClusterView)


def decode_cluster(reply: Reply | str | bytes) -> ClusterView:
    """Decode the view of a node. Raise `ValueError` if it is not a JSON object."""
    return decode(reply, ClusterView)


def alerts_in(reply: Reply) -> Reply:
    """Return the alerts and silences of a reply as they came, with their unknown fields."""
    return {name: reply[name] for name in ("alerts", "silences")}
