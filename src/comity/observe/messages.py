"""The message that users read for each log event.

Event names are a released interface and never change. Messages may change in any release.
"""

import re
from collections.abc import Mapping
from typing import Any

from comity.observe.drop_reasons import DROP_EXPLANATIONS

MESSAGES = {
    "a command failed by a defect of comity: please report this": "Internal error; please report this bug",
    "a replica has voted twice": "Byzantine replica sent conflicting votes",
    "admin request failed": "Admin HTTP request failed",
    "alert": "Alert fired",
    "alert failed to be told": "Could not deliver an alert notification",
    "alert resolved": "Alert resolved",
    "audit log cannot be written": "Cannot write the audit log",
    "audit log is written again": "Audit log writes resumed",
    "backend opened": "All keys are in the backend; statistics are per process",
    "messages are not shared": "Cannot exchange messages with other processes through the backend",
    "messages are shared again": "Exchange of messages through the backend has resumed",
    "messages missed": "Disconnected the subscribers, which may have missed messages published elsewhere",
    "messages need transactions": "Backend driver has no transactions, so Pub/Sub stays within this process",
    "quota is unknown": (
        "Cannot learn how full the backend is, so Pub/Sub could fill it; for etcd, allow access to its "
        "/metrics or end the URL with ?quota-backend-bytes=NUMBER"
    ),
    "scripts are not shared": "Cannot store scripts in the backend, so other processes may lack them",
    "scripts are shared again": "Scripts are stored in the backend again",
    "backend has other keys": "External backend has other keys of a keyspace with this name",
    "background task failed": "A background task stopped after an internal error; please report this bug",
    "balanced": "Rebalancing a shard",
    "catalogue adopted": "Applied new cluster metadata",
    "certificates cannot be taken up; those of before are in use": (
        "Could not reload TLS certificates; keeping the previous ones"
    ),
    "certificates taken up": "Loaded TLS certificates",
    "chain.view_refused": "Rejected an invalid chain configuration",
    "charter in force": "Activated a charter version",
    "client closed: it does not take its answers": "Disconnected a client that is not reading its replies",
    "client closed: malformed request": "Disconnected a client after a protocol error",
    "clients closed: the node is cut off": "Disconnected clients, because this node cannot reach a majority",
    "clock adjusted": "Adjusted the clock offset to match the cluster",
    "cluster formed": "All initial members have met, and the new cluster starts",
    "command failed": "Could not apply a replicated command",
    "compaction failed and will be retried": "Compaction failed; retrying later",
    "connections are not accepted for now": "Temporarily unable to accept connections",
    "data keys taken up": "Loaded data encryption keys",
    "data keys were changed, and are not open to this node's key: start it with the new one": (
        "Cannot decrypt the rotated data keys; restart this node with the new encryption key"
    ),
    "destructive command": "Recorded a flush, SWAPDB or keyspace drop",
    "disk full, reserve in use": "Disk is full; using the reserved space",
    "disk has room again": "Disk space is available again",
    "disk stall ended": "Disk is responding again",
    "disk stalled": "Disk is stalled",
    "divided anew": "Splitting or merging shards",
    "engine failed": "External backend request failed",
    "backend went back": "External backend was restored or lost writes; flushed caches and aborted watches",
    "expiry index is unusable": "Cannot build or read an index of TTLs, so expired keys stay longer",
    "engine is back": "External backend is available again",
    "erasing in an engine failed, and is tried again": (
        "Could not delete old data from an external backend; retrying"
    ),
    "fewer clients are taken than bounds.connections says: this process may not have more open files": (
        "Lowered the connection limit to fit the open file limit"
    ),
    "file restored": "Restored a damaged or missing file from memory; check the disk",
    "format of the cluster": "Activated a cluster format version",
    "gateway not known yet": "Gateway is waiting to register with the cluster",
    "gateway readmitted": "The cluster has accepted this gateway's new data directory; restarting",
    "gossip.clock": "Rejected a gossip write with a timestamp in the future",
    "gossip.salvaged": "No gossip replica has a complete state, so this one serves the keys that it has",
    "gossip.start_over": "Gossip replica is restarting synchronization",
    "gossip.transfer": "Started a full resync of a gossip replica",
    "export cancelled": "Cancelled the export of an RDB file",
    "export failed": "Could not export an RDB file",
    "export finished": "Exported an RDB file",
    "etcd front failed": "The etcd front beside this node fails its health check",
    "etcd front recovered": "The etcd front beside this node is healthy again, or was removed",
    "expect-data is missing": "Cannot create the file that keeps this node from starting without its data",
    "export is incomplete": "The exported RDB file may lack data",
    "gray failure": "Detected a degraded node or connection",
    "host started": "Node started",
    "host stopping": "Node is shutting down",
    "idle index": "Dropping a temporary search index that is no longer used",
    "incarnation outdated": "The data directory may be an earlier copy; restart this node if writes time out",
    "insecure: whoever reaches a port of this node may do everything, unless there are users": (
        "Running in insecure mode; without ACL users, anyone who can reach this node has full access"
    ),
    "journal write failed": "WAL write failed",
    "keyspace failed to start": "Could not start a keyspace",
    "keyspace has a leader": "Leader elected",
    "keyspace has no leader": "Leader lost",
    "restarting for a new incarnation": "The data directory may be an earlier copy; restarting with new IDs",
    "serving from the stored catalogue": "Found no majority; serving leaderless keyspaces",
    "waiting clients interrupted": "Interrupted waiting clients, because the replica is cut off or behind",
    "keyspace of the settings failed": "Could not create a keyspace from the configuration",
    "leftover of a keyspace removed": "Deleted the data of a removed replica",
    "library cannot be loaded": "Could not load a function library",
    "link failed": "Internal error on a peer connection",
    "log time reset proposed": "Proposed a reset of the log clock",
    "member alive": "Member is reachable",
    "member dead": "Member is down",
    "member suspect": "Member is missing heartbeats",
    "members of the settings are for a new node only": (
        "Ignoring the configured member list; this node uses its stored membership"
    ),
    "move begins anew": "Migration restarted",
    "siblings dropped": "Migration dropped the oldest siblings of some keys",
    "move given up": "Keyspace change cancelled",
    "move is over": "Migration finished",
    "move opened again": "Migration resumed client commands",
    "move sealed": "Migration paused client commands for the cutover",
    "move switched": "Migration cut over to the new replicas",
    "node failed": "Node stopped after a fatal error",
    "node failed, and goes on with chartered keyspaces only": (
        "Fatal error; this node now serves only Byzantine keyspaces"
    ),
    "no audit log": "This process keeps no audit log, because it has no data directory",
    "nothing heard of the control group: nobody's rights are honoured": (
        "No valid ACL lease; rejecting clients until the leader is reachable"
    ),
    "old copy accepted": "Accepted an old copy of a peer's data directory; acknowledged writes may be lost",
    "other members hold a keyspace": "Reassigning the replicas of a keyspace",
    "paxos.behind": "Paxos replica has an outdated configuration",
    "peer answers again": "A silent peer answers again",
    "peer cannot be reached": "Cannot connect to a peer",
    "peer link refused": "Rejected a peer connection",
    "peer linked": "Connected to a peer",
    "peer lost": "Lost the connection to a peer",
    "peer message refused": "Rejected an invalid peer message",
    "peer refused the link": "Peer rejected the connection from this node",
    "peer silent": "A connected peer has stopped answering",
    "primary_backup.diverged": "Replica log diverged from the primary",
    "primary_backup.superseded": "Replica learned of a newer primary-backup epoch",
    "promise broken": "Consistency probe detected a violation",
    "protocol failed to load": "Could not load a protocol plugin",
    "quorum lost": "Lost the quorum of the metadata group",
    "quorum reached": "Connected to a quorum of the metadata group",
    "raft.no_quorum": "Raft leader lost its quorum and stepped down",
    "raft.role": "Raft role changed",
    "repair finished": "Repair finished",
    "repair needed": "This node's data needs a repair",
    "repair started": "Repair started; this node serves no clients until it ends",
    "repair waits": "Repair cannot continue yet",
    "replica outdated": "Replica runs on an old copy of its data, and will catch up with the others",
    "replicas differ": "The replicas of a shard have different contents",
    "scrub found damage": "Scrub found damaged data",
    "scrub interrupted": "Scrub was interrupted, and will be repeated",
    "shard restored": "Restored a shard from a peer",
    "script says": "Script log message",
    "kept log is unreadable": "Could not read a kept WAL segment; a snapshot is used instead",
    "snapshot refused": "Rejected a snapshot",
    "state engine cannot write, and is tried until it can": "Storage engine cannot write; retrying",
    "state engine failed": "Storage engine failed",
    "state engine writes again": "Storage engine writes resumed",
    "storage resumed": "Storage engine caught up",
    "storage stalled": "Commands are waiting for the storage engine",
    "the certificate of this node ends soon: see comity certs renew": (
        "TLS certificate expires soon; run comity certs renew"
    ),
    "the clock of a peer is far ahead": "Peer clock is far ahead of this node's clock",
    "the cluster's key cannot be kept": "Could not save the cluster key",
    "the cluster's key is known": "The cluster key is in use",
    "the graceful stop took too long; stopping at once, nothing acknowledged is lost": (
        "Graceful shutdown timed out; stopping now without losing acknowledged writes"
    ),
    "this node was removed from the cluster": "This node was removed from the cluster",
    "torn end of the log cut": "Truncated an incomplete record at the end of the WAL",
    "traces failed to be sent": "Could not export traces",
    "tracing option ignored": "Ignoring a tracing option",
    "transaction left undecided": "Resolving an in-doubt transaction",
    "user cannot be read, and may do nothing": "Invalid ACL rules; denying all commands to this user",
    "users file is not stored until the upgrade is finalized": (
        "The users file needs a newer cluster format; for now it applies only on nodes that have it"
    ),
    "view": "Changing the replica configuration",
    "waiting for the initial members": "Waiting for the other initial members of a new cluster",
    "waiting to raise the data format": "Waiting for all members before upgrading the data of an old release",
    "data format raised": "Upgraded the data of an old release",
    "flags wait for the upgrade": "The quota and automatic compaction begin once the upgrade is finalized",
    "waiting for the cluster": "The etcd front is waiting for its cluster",
    "the cluster serves the front": "The cluster answers the etcd front",
    "waiting for the backend": "Cannot reach the backend yet",
}

PLANNED_EVENT_MESSAGES = {
    "keyspace has no leader": "Leadership transfer in progress",
    "peer link refused": "A new node is waiting to be added to the cluster",
    "peer refused the link": "Waiting for a peer to learn of this node",
}
"""Messages for events that have the field `planned`: they belong to a normal operation, not to a failure."""

_SHARD = re.compile(r"(:?[^\s:]+):(\d+)")
"""The pattern of a shard's group name, such as `orders:2`."""


def message_of(event: str, fields: Mapping[str, Any]) -> str:
    """Return the message for an event, or its name if it has no message, as with a plugin's events."""
    if fields.get("planned") and event in PLANNED_EVENT_MESSAGES:
        return PLANNED_EVENT_MESSAGES[event]
    if event.endswith(".dropped"):
        if explanation := DROP_EXPLANATIONS.get(str(fields.get("reason"))):
            return f"Dropped a replication message because {explanation}"
        return "Dropped a stale or invalid replication message"
    return MESSAGES.get(event, event)


def shown_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return an event's fields for text output, with a group name such as `orders:2` split into the fields
    `keyspace` and `shard`.
    """
    shown: dict[str, Any] = {}
    for name, value in fields.items():
        if name not in ("keyspace", "group"):
            shown[name] = value
        elif shard := _SHARD.fullmatch(str(value)):
            shown |= {"keyspace": shard[1], "shard": int(shard[2])}
        else:
            shown["keyspace"] = value
    return shown


def shown_subject(subject: str) -> str:
    """Format an alert's subject for text output, as in `keyspace orders (shard 2)`."""
    return subject if "://" in subject else _SHARD.sub(r"\1 (shard \2)", subject)
