"""Diagnostic commands: MONITOR, SLOWLOG and LATENCY."""

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.dispatch.local import (
    ADMIN_FLAGS,
    PER_SUBCOMMAND,
    Commands,
    NodeCommand,
    ignoring_arguments,
    subcommand,
)
from comity.node.runtime.latency import MAX_SAMPLES
from comity.node.runtime.metrics import Histogram
from comity.security.visibility import visible_command
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError

DEFAULT_SLOWLOG_ENTRIES = 10


@dataclass(eq=False)
class DiagnosticCommands(Commands):
    """The handlers of MONITOR, SLOWLOG and LATENCY."""

    def __post_init__(self) -> None:
        self.monitor = self.clients.monitor
        self.declare(
            NodeCommand("SLOWLOG", -2, "", None, "server", "2.2.12", "Inspect the slow log",
                complexity=PER_SUBCOMMAND),
            subcommand("SLOWLOG GET [count]", -2, "admin loading stale", self._slowlog_get, "2.2.12",
                "Return this node's recent slow commands, timed from arrival to reply"),
            subcommand("SLOWLOG LEN", 2, "admin loading stale",
                ignoring_arguments(lambda: resp.integer(len(self.monitor.slow_log))), "2.2.12",
                "Count the entries in the slow log"),
            subcommand("SLOWLOG RESET", 2, "admin loading stale", self._slowlog_reset, "2.2.12",
                "Clear the slow log"),
            subcommand("SLOWLOG HELP", 2, "loading stale", None, "6.2.0", "List the subcommands"),
            NodeCommand("LATENCY", -2, "", None, "server", "2.8.13", "Inspect latency statistics",
                complexity=PER_SUBCOMMAND),
            subcommand("LATENCY LATEST", 2, f"{ADMIN_FLAGS} no_acl_lease", self._latest, "2.8.13",
                "Return the latest and worst spike of each event above `latency-monitor-threshold`"),
            subcommand("LATENCY HISTORY event", 3, ADMIN_FLAGS, self._history, "2.8.13",
                "Return the latency spikes of one event"),
            subcommand("LATENCY HISTOGRAM [command...]", -2, ADMIN_FLAGS, self._histogram, "7.0.0",
                "Return the latency distribution of commands"),
            subcommand("LATENCY DOCTOR", 2, ADMIN_FLAGS, self._doctor, "2.8.13",
                "Return a readable latency report"),
            subcommand("LATENCY RESET [event...]", -2, ADMIN_FLAGS, self._reset, "2.8.13",
                "Clear the recorded latency spikes"),
            subcommand("LATENCY HELP", 2, "loading stale", None, "2.8.13", "List the subcommands"),
            NodeCommand("MONITOR", 1, ADMIN_FLAGS, self._monitor, "server", "1.0.0",
                "Stream the commands that this node receives"),
        )  # fmt: skip

    def _monitor(self, connection: Connection, args: list[bytes]) -> bytes:
        self.monitor.add(connection)
        return resp.OK

    # -- SLOWLOG

    def _slowlog_get(self, connection: Connection, args: list[bytes]) -> bytes:
        count = integer(args[2]) if len(args) > 2 else DEFAULT_SLOWLOG_ENTRIES
        if count < -1:
            raise CommandError(b"ERR count should be greater than or equal to -1")
        chosen = list(self.monitor.slow_log)[: None if count == -1 else count]
        return resp.array(
            [
                resp.array(
                    [
                        *(resp.integer(number) for number in (slow.number, slow.wall_s, slow.took_us)),
                        resp.array(
                            [*map(resp.bulk, visible_command(connection.login.permissions, slow.words))]
                        ),
                        resp.bulk(slow.address.encode()),
                        resp.bulk(slow.name),
                    ]
                )
                for slow in chosen
            ]
        )

    def _slowlog_reset(self, connection: Connection, args: list[bytes]) -> bytes:
        self.monitor.slow_log.clear()
        return resp.OK

    # -- LATENCY

    def _latest(self, connection: Connection, args: list[bytes]) -> bytes:
        spikes = self.context.latency
        found = []
        for event, series in spikes.events.items():
            second, took_ms = series[-1]
            numbers = (second, took_ms, spikes.worst_ms[event])
            found.append(resp.array([resp.bulk(event.encode()), *map(resp.integer, numbers)]))
        return resp.array(found)

    def _history(self, connection: Connection, args: list[bytes]) -> bytes:
        series = self.context.latency.events.get(args[2].decode("latin-1"), ())
        return resp.array([resp.array([*map(resp.integer, spike)]) for spike in series])

    def _reset(self, connection: Connection, args: list[bytes]) -> bytes:
        return resp.integer(self.context.latency.reset([word.decode("latin-1") for word in args[2:]]))

    def _histogram(self, connection: Connection, args: list[bytes]) -> bytes:
        known = self.context.metrics.latency
        names = dict.fromkeys([word.decode("latin-1").lower() for word in args[2:]] or sorted(known))
        pairs = [
            (resp.bulk(name.encode()), _encode_histogram(known[name], connection.protocol))
            for name in names
            if name in known and known[name].count and self.clients.command_index.find(name.encode())
        ]
        return resp.mapping(pairs, connection.protocol)

    def _doctor(self, connection: Connection, args: list[bytes]) -> bytes:
        spikes = self.context.latency
        if not self.context.settings.number("latency-monitor-threshold"):
            step = "CONFIG SET latency-monitor-threshold 100"
            if self.context.is_disposable:
                step = "--set latency-monitor-threshold=100"
            text = f"Latency monitoring is disabled. To enable it, set a threshold in milliseconds:\n{step}\n"
        elif not spikes.events:
            text = "No event exceeded `latency-monitor-threshold`.\n"
        else:
            text = "".join(
                f"{event}: {len(series)} latency spikes (the last {MAX_SAMPLES} are kept), average "
                f"{sum(took for _, took in series) // len(series)} ms, worst {spikes.worst_ms[event]} "
                "ms\n"
                for event, series in spikes.events.items()
            )
        return resp.verbatim(text.encode(), connection.protocol)


def _encode_histogram(histogram: Histogram, protocol: int) -> bytes:
    """Encode a command's latency histogram as cumulative call counts by upper bound in microseconds."""
    total, pairs = 0, []
    for edge_ns, count in zip(histogram.edges_ns, histogram.buckets, strict=False):
        total += count
        if count:
            pairs.append((resp.integer(edge_ns // 1000), resp.integer(total)))
    if slowest := histogram.buckets[-1]:  # This bucket has no bound, but no value exceeds the sum of all.
        bound_us = max(histogram.sum_ns, 2 * histogram.edges_ns[-1]) // 1000
        pairs.append((resp.integer(bound_us), resp.integer(total + slowest)))
    fields = [
        (resp.bulk(b"calls"), resp.integer(histogram.count)),
        (resp.bulk(b"histogram_usec"), resp.mapping(pairs, protocol)),
    ]
    return resp.mapping(fields, protocol)
