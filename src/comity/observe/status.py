"""A node's status: the reply to COMITY.STATUS and /status.

A field is None if the node's release does not report it, and its docstring names the first release that does.
"Since 0.1.0" means that only early builds with that number lack it. The fields are in the order of the JSON.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from comity.observe.availability import Availability
from comity.observe.group_status import GroupStatus
from comity.observe.integrity import IntegrityStatus
from comity.observe.tolerant import Reply, decode, prepare

METADATA_GROUP = "default"


class Addresses(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where a member listens. An address that is not known is ""."""

    # Unlike a plain default, these factories keep an empty address in the JSON.
    redis: str = msgspec.field(default_factory=str)
    peer: str = msgspec.field(default_factory=str)
    admin: str | None = None
    """A node reports only its own."""


class OtherProcess(msgspec.Struct, frozen=True):
    """Another disposable process that shares the keys of this one."""

    host: str
    redis: str
    version: str
    silent_s: int | None = None
    """None while that is unknown."""


class ConfiguredKeyspace(msgspec.Struct, frozen=True):
    """The state of a keyspace that the node's configuration declares."""

    state: str = ""
    replication: str = ""
    level: str = ""
    error: str = ""
    """Why it is not as declared. Only the leader may know."""


class ReplicaMove(msgspec.Struct, frozen=True):
    """The nodes from which and to which the replicas of a group move."""

    sources: list[int] = msgspec.field(name="from")
    targets: list[int] = msgspec.field(name="to")
    begun: bool


class KeyspaceChange(msgspec.Struct, frozen=True):
    """A keyspace that is still changing."""

    state: str
    stage: str = ""
    """The stage of its migration, or ""."""
    replicas: dict[str, ReplicaMove] = {}
    """By the name of the group."""


class Cancellation(msgspec.Struct, frozen=True):
    """Why the last change of a keyspace was cancelled."""

    reason: str
    replication: str
    """The mode that the keyspace still has, or "" if the change was its creation."""


class CatalogueStatus(msgspec.Struct, frozen=True):
    """The node's copy of the catalogue. The mappings are by keyspace."""

    version: int = 0
    confirmed: int = 0
    settings: dict[str, ConfiguredKeyspace] = {}
    changes: dict[str, KeyspaceChange] | None = None
    """Since 0.4.0."""
    cancelled: dict[str, Cancellation] | None = None
    """Since 0.4.0."""
    placing: bool | None = None
    """Whether this node leads, and is checking where replicas belong. Since 0.4.0."""


class JournalStatus(msgspec.Struct, frozen=True):
    """The size of the write-ahead log."""

    segments: int = 0
    bytes: int = 0
    frames: int = 0
    recovered_frames: int = 0


class Status(msgspec.Struct, frozen=True):
    """What one node says about itself and its cluster."""

    node: int = 0
    cluster: str = ""
    identity: str | None = None
    """Tells clusters of the same name apart. Since 0.2.0."""
    version: str = ""
    incarnation: int = 0
    """The start count: how often the node has started."""
    uptime_s: int | None = None
    """Since 0.1.0."""
    format: int | None = None
    """The format version that the node writes. Since 0.1.0."""
    newest_format: int | None = None
    """The newest format version that it reads. Since 0.1.0."""
    ready: bool = False
    health: str = ""
    """Explains `ready`."""
    availability: dict[str, Availability] | None = None
    """By keyspace. Since 0.3.0."""
    failing_tasks: dict[str, str] | None = None
    """Since 0.5.0."""
    quorum_lost: str | None = None
    """How many voters the node reaches if they are no majority, or else "". Since 0.2.0."""
    accepted_copies: list[int] | None = None
    """The members that were accepted on an old copy of their data directory. Newer than 0.6.0."""
    lacking: list[str] | None = None
    """Why the node cannot run some protocols. Since 0.1.0."""
    insecure: bool | None = None
    """Since 0.1.0."""
    open_access: bool | None = None
    """Whether the node has TLS, but admits clients without a login. Since 0.4.0."""
    outdated_users: list[int] | None = None
    """The nodes that have not confirmed a change of users. Since 0.4.0."""
    encrypted: bool | None = None
    """Since 0.1.0."""
    needs_join_token: bool | None = None
    """Since 0.3.0."""
    gateways: list[int] | None = None
    """Since 0.6.0."""
    gateways_hold_data: bool | None = None
    """Whether gateways receive database 0. Since 0.6.0."""
    isolation_obstacle: str | None = None
    """Why that cannot be ended, or "". Since 0.6.0."""
    stopping: bool = False
    links: dict[int, bool] = {}
    """Whether the node's connection to each peer is up."""
    addresses: dict[int, Addresses] | None = None
    """Those of all members. Since 0.1.0."""
    other_processes: list[OtherProcess] | None = None
    """Only a disposable process reports them."""
    groups: dict[str, GroupStatus] = {}
    """The node's replicas, by the name of the group."""
    elsewhere: dict[str, GroupStatus] | None = None
    """Its proxies. Since 0.1.0."""
    databases: dict[str, int] | None = None
    """The number of each keyspace that is a database. Since 0.1.0."""
    catalogue: CatalogueStatus | None = None
    """Every node reports it, but a tool may stand in for a node that it cannot ask."""
    connections: int = 0
    commands: int | None = None
    """Since 0.1.0."""
    disk: str | None = None
    """Why the node rejects writes, or "ok". Since 0.1.0."""
    writes: str | None = None
    """One of "open", "blocked" and "standby". Since 0.2.0."""
    standby_source: str | None = None
    """Only a standby reports this field and the next two."""
    standby_as_of_ms: int | None = None
    standby_lag_ms: int | None = None
    disk_stalls: dict[int, str] | None = None
    """By node. Since 0.2.0."""
    integrity: IntegrityStatus | None = None
    """Since 0.2.0."""
    journal: JournalStatus = JournalStatus()
    store: dict[str, int] = {}
    """The counters of the metadata group's state machine."""

    @property
    def metadata(self) -> GroupStatus:
        """The node's replica of the metadata group."""
        return self.groups.get(METADATA_GROUP, GroupStatus())

    @property
    def known_catalogue(self) -> CatalogueStatus:
        """The `catalogue`, or an empty one."""
        return self.catalogue or CatalogueStatus()

    @property
    def member_addresses(self) -> dict[int, Addresses]:
        """The `addresses`, or none."""
        return self.addresses or {}

    @property
    def has_writable_disk(self) -> bool:
        """Whether the node reports nothing against its disk."""
        return self.disk in (None, "ok")

    @property
    def can_finalize(self) -> bool:
        """Whether the node reads a newer format than it writes."""
        return (self.format or 0) < (self.newest_format or 0)

    def to_json(self, groups: Mapping[str, Reply], elsewhere: Mapping[str, Reply]) -> dict[str, Any]:
        """Return the reply. The groups are given as their protocols report them, with all their fields."""
        fields = msgspec.to_builtins(self) | {"groups": groups, "elsewhere": elsewhere}
        return {name: value for name, value in fields.items() if value is not None}


prepare(Status)


def decode_status(reply: Status | Reply | str | bytes) -> Status:
    """Decode the status of a node of any release. Raise `ValueError` if it is not a JSON object."""
    return decode(reply, Status)


def reply_with_changes(reply: Reply, changes: Mapping[str, KeyspaceChange]) -> Reply:
    """Return a reply that has `CatalogueStatus.changes`, and keeps its unknown fields."""
    return {**reply, "catalogue": {**reply["catalogue"], "changes": msgspec.to_builtins(changes)}}


def unready_reply(reply: Reply, health: str) -> Reply:
    """Return a reply in which the node is not ready."""
    return {**reply, "ready": False, "health": health}
