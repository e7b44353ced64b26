"""INFO: this node's statistics, with the section and field names that Redis clients expect."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import attrgetter

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.commands.connection import REDIS_VERSION
from comity.node.commands.memory import MemoryCommands
from comity.node.commands.modules import module_fields
from comity.node.commands.pubsub.handlers import PubSub
from comity.node.commands.roles import PortRoles
from comity.node.commands.routes import ZONE
from comity.node.commands.saves import SaveCommands
from comity.node.commands.statistics import Statistics
from comity.node.commands.wait import WaitCommands
from comity.node.dispatch.blocking.clients import BlockedClients
from comity.node.dispatch.local import Commands, NodeCommand
from comity.node.dispatch.tracking import TrackingTable
from comity.node.feed.readers import FeedReaders
from comity.node.groups.peers import Peers
from comity.node.runtime.config import HostConfig
from comity.node.runtime.process_info import ProcessInfo
from comity.node.search.service import Search
from comity.node.status.key_counts import KeyCounts
from comity.node.storage.health import DiskHealth
from comity.units import MILLISECOND_NS, SECOND_NS

NON_DEFAULT_SECTIONS = {"commandstats", "latencystats"}
"""The sections that INFO omits by default."""
MODULE_SECTIONS = {"search"}
"""As in Redis, `modules` and `everything` include these sections, but `all` does not."""

Fields = dict[str, object]

CLUSTER_PORT_FIELDS: dict[str, Fields] = {
    "server": {"redis_mode": "cluster"},
    "cluster": {"cluster_enabled": 1},
}
"""The fields that differ for clients on the cluster port, by section."""


@dataclass(eq=False)
class InfoCommand(Commands):
    """The handler of INFO. `sections` maps each section's name to the function that returns its fields."""

    config: HostConfig
    peers: Peers
    disk: DiskHealth
    blocked: BlockedClients
    waits: WaitCommands
    feed_readers: FeedReaders
    tracking: TrackingTable
    pubsub: PubSub
    health: Callable[[], tuple[bool, str]]
    """Returns whether the node is ready, and a description of its health."""
    roles: PortRoles
    statistics: Statistics
    memory: MemoryCommands
    process: ProcessInfo | None
    saves: SaveCommands
    search: Search
    key_counts: KeyCounts

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("INFO [section]...", -1, "loading stale dangerous no_acl_lease", self._info, "server",
                "1.0.0", "Return information and statistics about this node",
                tips="nondeterministic_output request_policy:all_shards response_policy:special"),
        )  # fmt: skip
        self.sections: dict[str, Callable[[], Fields]] = {
            "server": self._server,
            "clients": self._clients,
            "memory": self.memory.info_fields,
            "persistence": self._persistence,
            "stats": self._stats,
            "replication": self._replication,
            "cpu": self.process.cpu_fields if self.process is not None else dict,
            "modules": module_fields,
            "commandstats": self.statistics.commandstats,
            "latencystats": self.statistics.latencystats,
            "errorstats": dict,  # Its fields depend on the user.
            "cluster": lambda: {"cluster_enabled": 0},
            "keyspace": dict,  # Its fields depend on the user.
            "search": self.search.info_fields,
            "comity": self._comity,
        }

    def _info(self, connection: Connection, args: list[bytes]) -> bytes:
        requested = {section.lower().decode("latin-1") for section in args[1:]} or {"default"}
        wanted = requested & self.sections.keys()
        if requested & {"all", "everything"}:
            wanted |= self.sections.keys() - MODULE_SECTIONS
        elif "default" in requested:
            wanted |= self.sections.keys() - NON_DEFAULT_SECTIONS - MODULE_SECTIONS
        if requested & {"modules", "everything"}:
            wanted |= MODULE_SECTIONS
        different = CLUSTER_PORT_FIELDS if connection.on_cluster_port else self.roles.info_fields(connection)
        different = {**different, "memory": self.memory.limit_fields(connection.database)}
        if "keyspace" in wanted:
            different["keyspace"] = self.key_counts.info_fields(connection.login.permissions)
        if "errorstats" in wanted:
            different["errorstats"] = self.statistics.errorstats(connection)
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
            "io_threads_active": 0,
            "availability_zone": self.config.machine.labels.get(ZONE, ""),
            **(self.process.server_fields() if self.process is not None else {}),
        }

    def _clients(self) -> Fields:
        connections = self.clients.listed_connections()
        watches = list(filter(None, map(attrgetter("multi.watches"), connections)))
        pause = self.clients.pause
        paused_ms = max(0, pause.until_ns - self.context.now_ns) // MILLISECOND_NS
        return {
            "connected_clients": len(connections),
            "cluster_connections": len(self.peers.up),
            "maxclients": self.context.bounds.connections,
            "blocked_clients": len(self.blocked.waiters)
            + len(self.waits.waits)
            + len(self.feed_readers.readers),
            "tracking_clients": len(self.tracking.tracking_connections),
            "pubsub_clients": sum(map(bool, map(attrgetter("subscriber.subscriptions"), connections))),
            "watching_clients": len(watches),
            "total_watched_keys": sum(map(len, watches)),
            **self.blocked.info_fields(),
            "paused_reason": "client_pause" if paused_ms else "none",
            "paused_actions": ("write" if pause.writes_only else "all") if paused_ms else "none",
            "paused_timeout_milliseconds": paused_ms,
        }

    def _persistence(self) -> Fields:
        return {
            "loading": 0 if self.context.serving else 1,
            "async_loading": 0,
            "rdb_changes_since_last_save": 0,
            **self.saves.info_fields(),
            "aof_enabled": 1,
            "aof_rewrite_in_progress": 0,
            "aof_rewrite_scheduled": 0,
            "aof_last_rewrite_time_sec": -1,
            "aof_current_rewrite_time_sec": -1,
            "aof_last_bgrewrite_status": "ok",
            "aof_rewrites": 0,
            "aof_last_cow_size": 0,
            "module_fork_in_progress": 0,
            "module_fork_last_cow_size": 0,
            "aof_last_write_status": "err" if self.disk.write_rejection_reason else "ok",
            "aof_current_size": self.disk.wal.size,
        }

    def _stats(self) -> Fields:
        pubsub, readers = self.pubsub, self.tracking.readers_by_key
        return {
            **self.statistics.stats(),
            "pubsub_channels": len(pubsub.channels),
            "pubsub_patterns": len(pubsub.patterns),
            "pubsubshard_channels": len(pubsub.shard_channels),
            "tracking_total_keys": len(readers),
            "tracking_total_items": self.tracking.read_count,
            "tracking_total_prefixes": len(self.tracking.by_prefix),
        }

    def _replication(self) -> Fields:
        core = self.router.default.core
        member = self.peers.member(core.leader) if core.leader else None
        return {
            "role": "master",
            "connected_slaves": 0,
            "master_repl_offset": self.router.default.machine.applied,
            "second_repl_offset": -1,
            "repl_backlog_active": 0,
            "repl_backlog_first_byte_offset": 0,
            "repl_backlog_histlen": 0,
            "comity_role": core.status()["role"],
            "comity_leader": core.leader,
            "comity_leader_address": member.redis if member is not None else "",
            "comity_leads": int(core.leader == self.context.node),
        }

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
            "flush_events": self.statistics.flush_events(),
            **self.admission.access.gate.status(self.context.wall_ms),
            "keyspaces": ",".join(sorted({group.keyspace_name for group in self.router.replicas.values()})),
        }


def format_section(section: str, fields: Fields) -> str:
    """Format one section of the INFO reply. A list gives a line for each of its items."""
    lines: Iterable[str] = (
        f"{name}:{each}"
        for name, value in fields.items()
        for each in (value if isinstance(value, list) else [value])
    )
    return "\r\n".join([f"# {'CPU' if section == 'cpu' else section.capitalize()}", *lines]) + "\r\n"
