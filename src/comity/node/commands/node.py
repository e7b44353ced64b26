"""Commands that inspect this node and its cluster.

They are COMMAND, COMITY.STATUS, COMITY.DIGEST, COMITY.CLUSTER, COMITY.EVENTS and COMITY.VERDICT.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from comity.formats import resp
from comity.formats.keyspace_names import keyspace_of_group, label_of
from comity.node.clients.connection import Connection
from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand, subcommand
from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LocalReplica
from comity.node.runtime.messages.core import Verdict
from comity.node.status.cluster import ClusterStatus
from comity.node.status.redaction import hide_data, hide_failure_cases
from comity.observe.availability import describe_faults
from comity.observe.status import decode_status
from comity.observe.tables import format_table
from comity.security.visibility import visible_diagnostics
from comity.store.command import SLOW_ON_MANY_KEYS

DIAGNOSTIC_FLAGS = f"{CLIENT_FLAGS} dangerous no_acl_lease"
TIMESTAMP_DIGIT_LIMIT = 20
"""An event timestamp in a command must have fewer digits than this."""


@dataclass(eq=False)
class NodeCommands(Commands):
    """The commands with which operators and tools inspect this node."""

    status: Callable[[], dict[str, Any]]
    """Returns this node's status, for COMITY.STATUS."""
    cluster_status: ClusterStatus

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMMAND", -1, "loading stale", self._command, "server", "2.8.13",
                "Describe all commands", tips="nondeterministic_output_order",
                complexity="O(N) in the number of commands"),
            subcommand("COMMAND COUNT", 2, "loading stale", None, "2.8.13", "Count the commands"),
            subcommand("COMMAND DOCS [command-name]...", -2, "loading stale", None, "7.0.0",
                "Return the documentation of commands", tips="nondeterministic_output_order"),
            subcommand("COMMAND GETKEYS command [argument]...", -4, "loading stale", None, "2.8.13",
                "Return the keys that a command accesses"),
            subcommand("COMMAND GETKEYSANDFLAGS command [argument]...", -4, "loading stale", None, "7.0.0",
                "Return the keys that a command accesses, with their access flags"),
            subcommand("COMMAND INFO [command-name]...", -2, "loading stale", None, "2.8.13",
                "Return the arity, flags and key positions of commands",
                tips="nondeterministic_output_order"),
            subcommand("COMMAND LIST [FILTERBY {MODULE module-name|ACLCAT category|PATTERN pattern}]", -2,
                "loading stale", None, "7.0.0", "List the names of commands",
                tips="nondeterministic_output_order"),
            subcommand("COMMAND HELP", 2, "loading stale", None, "5.0.0", "List the subcommands"),
            NodeCommand("COMITY.DIGEST [keyspace]", -1, f"{CLIENT_FLAGS} dangerous", self._digest, "comity",
                "7.0.0", "Return the applied index and a digest of all data of this replica",
                slow_on=SLOW_ON_MANY_KEYS, complexity="O(N) in the size of all data"),
            NodeCommand("COMITY.STATUS [TEXT|JSON]", -1, DIAGNOSTIC_FLAGS, self._status, "comity",
                "7.0.0", "Return the status of this node and its keyspaces, as JSON or text"),
            NodeCommand("COMITY.CLUSTER [since]", -1, DIAGNOSTIC_FLAGS, self._cluster, "comity",
                "7.0.0", "Return the last known status of all nodes, as JSON, and request fresh reports"),
            NodeCommand("COMITY.EVENTS [since]", -1, DIAGNOSTIC_FLAGS, self._events, "comity",
                "7.0.0", "Return this node's recent events as JSON, optionally only those after a timestamp"),
            NodeCommand("COMITY.VERDICT json", 2, f"{CLIENT_FLAGS} admin", self._verdict, "comity", "7.0.0",
                "Record a result of the consistency probe, `comity probe`"),
        )  # fmt: skip

    def _command(self, connection: Connection, args: list[bytes]) -> bytes:
        from comity.store.introspection import command_info as introspection

        return introspection.command(args, connection.protocol)

    def _digest(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.DIGEST [keyspace]: return the local replica's applied index and a digest of its
        state.
        """
        name = args[1] if len(args) > 1 else b"default"
        group: GroupHandle | None = self.router.by_name.get(name)
        if group is None:  # The groups that a migration creates have other names than their keyspace.
            shards = {each.name: each for each in self.router.groups() if each.keyspace_name.encode() == name}
            if not shards:
                return resp.error("ERR no such keyspace")
            if len(shards) > 1:
                return resp.error("ERR the keyspace has several shards: name one that KEYSPACE INFO lists")
            (group,) = shards.values()
        database = self.router.database_of(group.number)
        if error := self.admission.access.keyspace_rejection(connection, args, database):
            return error
        # The digest reads every key, so yield to other clients.
        self.clients.read_bytes += READ_BYTES_PER_TURN
        position, digest = group.digest() if isinstance(group, LocalReplica) else (0, b"")
        return resp.array([resp.integer(position), resp.bulk(digest.hex().encode())])

    def _status(self, connection: Connection, args: list[bytes]) -> bytes:
        status = visible_diagnostics(
            self.admission.access.current(connection.login.permissions), self.status()
        )
        form = args[1].upper() if len(args) == 2 else b"JSON"
        if len(args) > 2 or form not in (b"TEXT", b"JSON"):
            return resp.error("ERR syntax error: use COMITY.STATUS [TEXT|JSON]")
        if form == b"TEXT":
            return resp.page(status_text(status), connection.protocol)
        return resp.bulk(json.dumps(status, indent=1).encode())

    def _cluster(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.CLUSTER [since]: return the status of all nodes as JSON."""
        status, rights = (
            self.cluster_status.to_json,
            self.admission.access.current(connection.login.permissions),
        )

        def render(since: int) -> bytes:
            # Tools put this reply into support bundles, and those of an earlier release would keep the cases.
            return json.dumps(hide_data(hide_failure_cases(status(since)), rights)).encode()

        return _reply_since(args, render)

    def _events(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.EVENTS [since]: return this node's event log as JSON."""
        rights = self.admission.access.current(connection.login.permissions)

        def render(since: int) -> bytes:
            events = msgspec.to_builtins(self.context.events.events_since(since))
            return msgspec.json.encode(visible_diagnostics(rights, events))

        return _reply_since(args, render)

    def _verdict(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.VERDICT json: record a result of the consistency probe, `comity probe`."""
        try:
            self.cluster_status.record_verdict(msgspec.json.decode(args[1], type=Verdict))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            return resp.error(f"ERR invalid probe result: {error}")
        return resp.OK


def _reply_since(args: list[bytes], render: Callable[[int], bytes]) -> bytes:
    """Parse a command's optional timestamp argument (default 0), and reply with `render(timestamp)`."""
    if len(args) > 2 or not (args[1:] == [] or (args[1].isdigit() and len(args[1]) < TIMESTAMP_DIGIT_LIMIT)):
        return resp.error(f"ERR syntax error: use {args[0].decode().upper()} [timestamp]")
    return resp.bulk(render(int(args[1]) if len(args) > 1 else 0))


def status_text(status: dict[str, Any]) -> str:
    """Format a node's status dictionary as text, for COMITY.STATUS TEXT."""
    links = {
        up: [str(peer) for peer, linked in status["links"].items() if linked is up] for up in (True, False)
    }
    rows: list[tuple[object, ...]] = [("keyspace", "replication", "role", "leader", "term", "applied")]
    for name, group in {**status["elsewhere"], **status["groups"]}.items():
        role = group.get("role", "no replica")
        figures = (group.get(what) or "-" for what in ("leader", "term", "applied"))
        keyspace = keyspace_of_group(name)
        rows.append(
            (label_of(keyspace, status["databases"].get(keyspace, 0)), group["protocol"], role, *figures)
        )
    return "\n".join(
        [
            f"node {status['node']} of cluster {status['cluster']}, comity {status['version']}",
            f"health    {status['health']}",
            *([f"quorum    {lost}"] if (lost := status.get("quorum_lost")) else []),
            *(f"keyspaces {fault}" for fault in describe_faults(decode_status(status).availability)),
            f"connected {', '.join(links[True]) or 'none'}",
            *([f"no link   {', '.join(links[False])}"] if links[False] else []),
            f"clients   {status['connections']}",
            "",
            *format_table(rows),
        ]
    )
