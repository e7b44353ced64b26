"""INFO: this node's statistics, with the section and field names that Redis clients expect."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.commands.connection import REDIS_VERSION
from comity.node.commands.pubsub import PubSub
from comity.node.commands.roles import PortRoles
from comity.node.dispatch.blocking import BlockedClients
from comity.node.dispatch.local import Commands, Handler
from comity.node.dispatch.tracking import TrackingTable
from comity.node.groups.peers import Peers
from comity.node.runtime.config import SECOND_NS, HostConfig
from comity.node.status.key_counts import keyspace_fields
from comity.node.storage.health import DiskHealth
from comity.node.txn.scripts import ScriptExecutor

NON_DEFAULT_SECTIONS = {"commandstats", "latencystats"}
"""The sections that INFO omits by default."""

Fields = dict[str, object]

CLUSTER_PORT_FIELDS: dict[str, Fields] = {
    "server": {"redis_mode": "cluster"},
    "cluster": {"cluster_enabled": 1},
}
"""The fields that differ for clients on the cluster port, by section."""

DENIAL_FIELD_SUFFIXES = {"command": "cmd", "database": "db"}


@dataclass(eq=False)
class InfoCommand(Commands):
    """The handler of INFO, with one method for each section."""

    config: HostConfig
    peers: Peers
    disk: DiskHealth
    blocked: BlockedClients
    tracking: TrackingTable
    pubsub: PubSub
    scripts: ScriptExecutor
    health: Callable[[], tuple[bool, str]]
    roles: PortRoles

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"info": self._info}
        self.sections: dict[str, Callable[[], Fields]] = {
            "server": self._server,
            "clients": self._clients,
            "memory": self._memory,
            "persistence": self._persistence,
            "stats": self._stats,
            "replication": self._replication,
            "commandstats": self._commandstats,
            "latencystats": self._latencystats,
            "errorstats": self._errorstats,
            "cluster": lambda: {"cluster_enabled": 0},
            "keyspace": self._keyspace,
            "comity": self._comity,
        }

    def _info(self, connection: Connection, args: list[bytes]) -> bytes:
        requested = {section.lower().decode("latin-1") for section in args[1:]} or {"default"}
        wanted = requested & self.sections.keys()
        if requested & {"all", "everything"}:
            wanted = set(self.sections)
        elif "default" in requested:
            wanted |= self.sections.keys() - NON_DEFAULT_SECTIONS
        different = CLUSTER_PORT_FIELDS if connection.on_cluster_port else self.roles.info_fields(connection)
        parts = [
            format_section(section, {**fields(), **different.get(section, {})})
            for section, fields in self.sections.items()
            if section in wanted
        ]
        return resp.verbatim("\r\n".join(parts).encode(), connection.protocol)

    def _server(self) -> Fields:
        context = self.context
        up_s = (context.now_ns - context.started_ns) // SECOND_NS
        return {
            "redis_version": REDIS_VERSION.decode(),
            "comity_version": self.config.version,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "run_id": f"{context.node:020x}{context.incarnation:020x}",
            "server_time_usec": context.wall_ms * 1000,
            "uptime_in_seconds": up_s,
            "uptime_in_days": up_s // 86400,
        }

    def _clients(self) -> Fields:
        connections, waiters = self.clients.connections.values(), self.blocked.waiters.values()
        return {
            "connected_clients": len(connections),
            "maxclients": self.context.bounds.connections,
            "blocked_clients": len(self.blocked.waiters),
            "tracking_clients": len(self.tracking.tracking_connections),
            "pubsub_clients": sum([bool(each.subscriptions) for each in connections]),
            "watching_clients": sum([bool(each.watches) for each in connections]),
            "total_watched_keys": sum([len(each.watches) for each in connections]),
            "total_blocking_keys_on_nokey": len(
                {place for each in waiters if each.request.info.name == "xreadgroup" for place in each.keys}
            ),
            "total_blocking_keys": len({place for each in waiters for place in each.keys}),
        }

    def _memory(self) -> Fields:
        settings = self.context.settings
        return {
            "used_memory": self.router.default.size_bytes(),
            "maxmemory": settings.number("maxmemory"),
            "maxmemory_policy": settings.text("maxmemory-policy"),
            "used_memory_lua": self.scripts.lua.memory_bytes,
            "lazyfree_pending_objects": 0,
        }

    def _persistence(self) -> Fields:
        return {
            "loading": 0 if self.context.serving else 1,
            "async_loading": 0,
            "rdb_changes_since_last_save": 0,
            "rdb_bgsave_in_progress": 0,
            "rdb_last_bgsave_status": "ok",
            "aof_enabled": 1,
            "aof_rewrite_in_progress": 0,
            "aof_last_write_status": "err" if self.disk.write_rejection_reason else "ok",
            "aof_current_size": self.disk.wal.size,
        }

    def _stats(self) -> Fields:
        metrics, pubsub = self.context.metrics, self.pubsub
        stats = self.router.default.machine.stats()
        connections, readers = self.clients.connections.values(), self.tracking.readers_by_key
        return {
            "total_connections_received": metrics.connections,
            "total_commands_processed": sum(
                info.calls for info in self.admission.command_index.by_name.values()
            ),
            "rejected_connections": metrics.connections_refused,
            "total_net_input_bytes": metrics.received_bytes
            + sum([each.received_bytes for each in connections]),
            "total_net_output_bytes": metrics.sent_bytes + sum([each.sent_bytes for each in connections]),
            "expired_keys": stats["expired"],
            "evicted_keys": stats["evicted"],
            "pubsub_channels": len(pubsub.channels),
            "pubsub_patterns": len(pubsub.patterns),
            "pubsubshard_channels": len(pubsub.shard_channels),
            "tracking_total_keys": len(readers),
            "tracking_total_items": sum(map(len, readers.values())),
            "tracking_total_prefixes": len(self.tracking.prefixes()),
            "total_error_replies": sum(metrics.errors.values()),
            **{
                f"acl_access_denied_{DENIAL_FIELD_SUFFIXES.get(reason, reason)}": count
                for reason, count in self.admission.access.acl_log.counts.items()
            },
        }

    def _replication(self) -> Fields:
        core = self.router.default.core
        member = self.peers.member(core.leader) if core.leader else None
        return {
            "role": "master",
            "connected_slaves": 0,
            "comity_role": core.status()["role"],
            "comity_leader": core.leader,
            "comity_leader_address": member.redis if member is not None else "",
            "comity_leads": int(core.leader == self.context.node),
        }

    def _commandstats(self) -> Fields:
        latency, found = self.context.metrics.latency, dict[str, object]()
        for name, info in self.admission.command_index.by_name.items():
            if info.calls or info.rejected:
                timed = latency.get(info.name)
                spent_us = timed.sum_ns // 1000 if timed is not None else 0
                found[f"cmdstat_{name.decode().lower()}"] = (
                    f"calls={info.calls},usec={spent_us},usec_per_call={spent_us / max(info.calls, 1):.2f},"
                    f"rejected_calls={info.rejected},failed_calls={info.failed}"
                )
        return found

    def _latencystats(self) -> Fields:
        return {
            f"latency_percentiles_usec_{name}": ",".join(
                f"p{share:g}={histogram.percentile(share / 100) / 1000:.3f}" for share in (50, 99, 99.9)
            )
            for name, histogram in sorted(self.context.metrics.latency.items())
        }

    def _errorstats(self) -> Fields:
        errors = self.context.metrics.errors
        return {f"errorstat_{prefix}": f"count={count}" for prefix, count in sorted(errors.items())}

    def _keyspace(self) -> Fields:
        return keyspace_fields(self.router)

    def _comity(self) -> Fields:
        machine = self.router.default.machine
        healthy, text = self.health()
        return {
            "node": self.context.node,
            "cluster": self.config.cluster,
            "ready": int(healthy),
            "health": text,
            "applied": machine.applied,
            "durable": machine.durable,
            "keyspaces": ",".join(sorted({group.keyspace_name for group in self.router.replicas.values()})),
        }


def format_section(section: str, fields: Fields) -> str:
    """Format one section of the INFO reply."""
    lines: Iterable[str] = (f"{name}:{value}" for name, value in fields.items())
    return "\r\n".join([f"# {section.capitalize()}", *lines]) + "\r\n"
