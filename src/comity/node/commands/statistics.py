"""The counters in INFO, and CONFIG RESETSTAT, which resets them."""

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.clients.traffic import TrafficMeter
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, subcommand
from comity.observe.error_codes import by_known_code
from comity.security.visibility import reads_all_keys

ALWAYS_ZERO_COUNTERS = (
    "sync_full", "sync_partial_ok", "sync_partial_err", "latest_fork_usec", "total_forks",
    "migrate_cached_sockets", "slave_expires_tracked_keys", "active_defrag_hits", "active_defrag_misses",
    "active_defrag_key_hits", "active_defrag_key_misses", "total_active_defrag_time",
    "current_active_defrag_time", "io_threaded_reads_processed", "io_threaded_writes_processed",
)  # fmt: skip
"""The counters of things that a node never does, such as forking. They are always 0."""

DENIAL_FIELD_SUFFIXES = {"command": "cmd", "database": "db"}
"""The denial reasons that INFO abbreviates in its `acl_access_denied_*` fields."""

KEY_REMOVING_COMMANDS = (b"FLUSHALL", b"FLUSHDB", b"SWAPDB")


@dataclass(eq=False)
class Statistics(Commands):
    """The source of INFO's stats, commandstats, latencystats and errorstats sections."""

    traffic: TrafficMeter

    def __post_init__(self) -> None:
        self.declare(
            subcommand("CONFIG RESETSTAT", 2, ADMIN_FLAGS, self._reset, "2.0.0", "Reset the statistics"),
        )  # fmt: skip
        self._at_reset: dict[str, int] = {}
        """The values of `_counters` at the last reset. Prometheus exports some, so they keep growing."""
        self._removals_before_reset = 0
        """The calls of `KEY_REMOVING_COMMANDS` that CONFIG RESETSTAT has cleared from the command
        counters.
        """

    def _counters(self) -> dict[str, int]:
        metrics, totals = self.context.metrics, self.traffic.totals()
        denials = self.admission.access.acl_log.counts
        return {
            "total_connections_received": metrics.connections - metrics.probe_connections,
            "total_commands_processed": totals.commands,
            "total_net_input_bytes": totals.received_bytes,
            "total_net_output_bytes": totals.sent_bytes,
            "rejected_connections": metrics.connections_refused,
            "expired_keys": self.context.changes.expired_keys,
            "evicted_keys": self.context.changes.evicted_keys,
            "keyspace_hits": metrics.keyspace_hits,
            "keyspace_misses": metrics.keyspace_misses,
            "total_error_replies": sum(metrics.errors.values()),
            **{
                f"acl_access_denied_{DENIAL_FIELD_SUFFIXES.get(why, why)}": count
                for why, count in denials.items()
            },
        }

    def _reset(self, connection: Connection, args: list[bytes]) -> bytes:
        self._removals_before_reset += self._removal_calls()
        for info in self.clients.command_index.by_name.values():
            info.calls = info.rejected = info.failed = 0
        self.context.metrics.errors.clear()
        self.clients.failures.clear()
        self.context.metrics.latency.clear()
        self.traffic.reset()
        self._at_reset = self._counters()
        return resp.OK

    def _removal_calls(self) -> int:
        found = map(self.clients.command_index.find, KEY_REMOVING_COMMANDS)
        return sum([info.calls for info in found if info is not None])

    def flush_events(self) -> int:
        """Return a number that grows whenever this node receives FLUSHALL, FLUSHDB or SWAPDB, or applies a
        flush.

        The consistency probe uses it to tell these commands from data loss, so CONFIG RESETSTAT does not
        reset it.
        """
        return self._removals_before_reset + self._removal_calls() + self.context.changes.flushes

    def stats(self) -> dict[str, object]:
        """Return the counters and rates of the stats section."""
        commands, received, sent = self.traffic.rates()
        return {
            **{name: count - self._at_reset.get(name, 0) for name, count in self._counters().items()},
            "instantaneous_ops_per_sec": int(commands),
            "instantaneous_input_kbps": f"{received / 1024:.2f}",
            "instantaneous_output_kbps": f"{sent / 1024:.2f}",
            **dict.fromkeys(ALWAYS_ZERO_COUNTERS, 0),
        }

    def commandstats(self) -> dict[str, object]:
        """Return the calls, time and failures of each command that was used."""
        latency, found = self.context.metrics.latency, dict[str, object]()
        for info in self.clients.command_index.by_name.values():
            if info.calls or info.rejected:
                timed = latency.get(info.name)
                spent_us = timed.sum_ns // 1000 if timed is not None else 0
                found[f"cmdstat_{info.name}"] = (
                    f"calls={info.calls},usec={spent_us},usec_per_call={spent_us / max(info.calls, 1):.2f},"
                    f"rejected_calls={info.rejected},failed_calls={info.failed}"
                )
        return found

    def latencystats(self) -> dict[str, object]:
        """Return the latency percentiles of each client command that was timed."""
        return {
            f"latency_percentiles_usec_{name}": ",".join(
                f"p{share:g}={histogram.percentile(share / 100) / 1000:.3f}" for share in (50, 99, 99.9)
            )
            for name, histogram in sorted(self.context.metrics.latency.items())
            if histogram.count and self.clients.command_index.find(name.encode())
        }

    def errorstats(self, connection: Connection) -> dict[str, object]:
        """Return the number of error replies by error code. A script's own code may be a key or a value."""
        errors = self.context.metrics.errors
        if not reads_all_keys(self.admission.access.current(connection.login.permissions)):
            errors = by_known_code(errors)
        return {f"errorstat_{prefix}": f"count={count}" for prefix, count in sorted(errors.items())}
