"""The settings of a node: its identity, its keyspaces, and every bound it keeps."""

from __future__ import annotations

from typing import Any

import msgspec

from comity.formats.versions import SUPPORTED, Formats
from comity.keyspaces.creation import KeyspaceSpec
from comity.placement import UNLABELLED, Machine
from comity.replica import NEVER, Member

MILLISECOND_NS = 1_000_000
SECOND_NS = 1_000_000_000
CLUSTER_NAME_BYTES = 255


class ConfigError(ValueError):
    """A setting that cannot be: says which, why, and what would do."""


class KeyspaceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One keyspace: its name, the protocol that replicates it and that protocol's options."""

    name: str
    replication: str = "raft"
    options: dict[str, Any] = {}


class NodeLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Every queue, buffer and wait of a host has its bound here; bytes, counts and nanoseconds.

    request_deadline_ns: how long a command may wait for its answer before it is refused (when it
        certainly did not happen) or reported as indeterminate.
    batch_bytes, batch_commands: a batch is closed at either.
    batches_in_flight: batches of one keyspace sent and not yet applied; more wait their turn.
    batch_ahead_commands: while a batch is in flight, another is sent once it has so many commands: small
        ones cost more than the time they save.
    apply_later_bytes: so much that is committed is applied after what the turn sends and writes has left.
    unflushed_bytes: so much may be applied that the state engine has not taken over; more waits.
    commands_waiting: commands of all clients not yet in a batch; beyond it -TRYAGAIN.
    register_bytes: of values and answers that commands on registers make at a time; the next ones wait. For
        peers a keyspace of registers reads and writes twice as much in one turn; the rest is asked for again.
    backup_bytes: of applied entries that a back-up has not fetched; beyond it that needs a snapshot.
    unwritten_bytes: of what waits for the log; beyond it registers take nothing new.
    connection_commands: commands of one connection not yet answered; beyond it its socket is not
        read. connection_output_bytes, output_patience_ns: answers a client has not taken; beyond it a
        client that takes nothing for so long is closed. output_bytes: the same of all clients; beyond it the
        one with most is closed. transaction_commands, transaction_bytes: what MULTI may queue.
    """

    request_deadline_ns: int = 5 * SECOND_NS
    resend_ns: int = 400 * MILLISECOND_NS
    batch_bytes: int = 1 << 20
    batch_commands: int = 1024
    batches_in_flight: int = 2
    batch_ahead_commands: int = 256
    apply_later_bytes: int = 64 << 10
    commands_waiting: int = 200_000
    waiting_bytes: int = 256 << 20
    register_bytes: int = 16 << 20
    unwritten_bytes: int = 64 << 20
    connections: int = 10_000
    connection_commands: int = 4096
    connection_output_bytes: int = 64 << 20
    output_patience_ns: int = 10 * SECOND_NS
    output_bytes: int = 192 << 20
    request_bytes: int = 16 << 20
    request_arguments: int = 1 << 20
    transaction_commands: int = 10_000
    transaction_bytes: int = 16 << 20
    watched_keys: int = 10_000
    frame_bytes: int = 8 << 20
    forwarded_bytes: int = 64 << 20
    segment_bytes: int = 64 << 20
    log_bytes: int = 128 << 20
    flush_bytes: int = 16 << 20
    flush_interval_ns: int = 5 * SECOND_NS
    unflushed_bytes: int = 128 << 20
    snapshot_chunk_bytes: int = 256 << 10
    backup_bytes: int = 256 << 20

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if not 0 < value < NEVER:
                raise ConfigError(f"bounds.{name} is {value}; it must be 1 or more")


class HostConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and settings of one node.

    node: this node's number, 1 or more. cluster: a name; nodes of other clusters are refused.
    members: the first membership, used only where the disk holds none.
    joining: this node is not in the first membership; it waits to be added.
    keyspaces: served from the start, "default" always among them. wanted: to be created, once, where the
        control group's catalogue lacks them.
    directory: what tells this node's data directory from any other it may ever have, "" where it keeps none.
    admin: host:port of its admin port, "" where it has none; the host only tells it.
    cluster_key: what this node proposes that nodes show one another, where there is nothing yet; "" for none.
    formats: which this node reads, as it tells its peers.
    embedded: whether it has no ports. Nobody could finalize an upgrade then, so it does that by itself.
    users: with which a new cluster begins, by name, as `comity.security.users` describes them.
    invitation: with which this node joins a cluster that has users.
    audit: whether the shell writes an audit log.
    insecure: whether it is said that anybody who reaches its ports may do everything.
    entropy: that nobody can guess, from which passwords and keys are drawn.
    machine: what the others are told of where it runs.
    checks_clock: whether the system clock is checked against the peers, see `comity.node.control.clock`.
    alerts: whether the cluster looks for what somebody should be told.
    charters: of Byzantine keyspaces, as their files have them. signing_key: the secret of this node in them.
    charters_only: whether it serves nothing else, and takes no part in the control group.
    """

    node: int
    cluster: str = "comity"
    members: tuple[Member, ...] = ()
    joining: bool = False
    keyspaces: tuple[KeyspaceConfig, ...] = (KeyspaceConfig(name="default"),)
    wanted: tuple[KeyspaceSpec, ...] = ()
    bounds: NodeLimits = NodeLimits()
    version: str = ""
    directory: str = ""
    admin: str = ""
    cluster_key: str = ""
    formats: Formats = SUPPORTED
    embedded: bool = False
    users: dict[bytes, bytes] = {}
    invitation: str = ""
    audit: bool = False
    insecure: bool = False
    entropy: bytes = b""
    machine: Machine = UNLABELLED
    alerts: bool = False
    checks_clock: bool = True
    charters: tuple[bytes, ...] = ()
    signing_key: bytes = b""
    charters_only: bool = False

    def __post_init__(self) -> None:
        if self.node < 1:
            raise ConfigError(f"node is {self.node}; node IDs start at 1")
        if len(self.cluster.encode()) > CLUSTER_NAME_BYTES:
            raise ConfigError(f"cluster is {self.cluster!r}; a name has at most {CLUSTER_NAME_BYTES} bytes")
        names = [keyspace.name for keyspace in self.keyspaces]
        if "default" not in names:
            raise ConfigError(
                "keyspaces must include 'default', which holds the keys that belong to no other keyspace"
            )
        names += [wish.name for wish in self.wanted]
        if len(set(names)) != len(names):
            raise ConfigError(f"duplicate keyspace name in: {', '.join(sorted(names))}")
        for name in names:
            if not name or ":" in name or not name.isprintable() or len(name) > 64:
                raise ConfigError(f"keyspace name {name!r} must be 1 to 64 printable characters without ':'")
        nodes = [member.node for member in self.members]
        if len(set(nodes)) != len(nodes):
            raise ConfigError(f"duplicate node ID in members: {sorted(nodes)}")
        if not self.joining and self.node not in nodes:
            raise ConfigError(
                f"node {self.node} is not among the members {sorted(nodes)}; add it to --members, or "
                "start it with --joining"
            )
