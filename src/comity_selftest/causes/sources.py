"""Records the causes of trouble in a cluster, by observing the simulator's machines and the operators."""

from collections.abc import Callable
from typing import Any

from comity.keyspaces.migrations import CLEARING
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.network import LINK_TIMEOUT_NS, Link
from comity.simulator.settings import Fault, Hardware
from comity.units import MICROSECOND_NS, MILLISECOND_NS
from comity_selftest.causes.conversation import Request
from comity_selftest.causes.timeline import Cause, Episode, Timeline


def _each(cause: Cause, kinds: str) -> dict[str, Cause]:
    return dict.fromkeys(kinds.split(), cause)


FAULTS: dict[str, Cause] = {
    # These act through crashes, pauses, cuts and the backend's link, which are recorded when they happen.
    **_each(Cause.NOTHING, "crash crash-in-turn crash-leader crash-follower crash-all crash-voters restart"),
    **_each(Cause.NOTHING, "crash-young-leaders crash-flushing crash-installing pause suspend flap split"),
    **_each(Cause.NOTHING, "isolate isolate-leader one-way freeze-links reset-links figure-8"),
    # These must not disturb the cluster.
    **_each(Cause.NOTHING, "copy-disk write-burst configure drift"),
    **_each(
        Cause.NOTHING, "backup-kill backup-power-cut backup-restart backup-move backup-pause backup-step"
    ),
    **_each(Cause.NOTHING, "backup-clock backup-full-disk backup-cut-off bucket-trouble bucket-damage"),
    **_each(Cause.SLOW, "slow-disk"),
    **_each(Cause.LINK, "slow-link"),
    **_each(Cause.FULL_DISK, "full-disk"),
    **_each(Cause.HUNG_DISK, "hung-disk"),
    **_each(Cause.LOST_DATA, "rot rot-running rot-kept rot-chunks lost-segment stale-segment"),
    **_each(Cause.LOST_DATA, "empty-disk wipe-gateway rollback bad-block lost-table wrong-value"),
    **_each(Cause.CLOCK, "jump wrong-clock"),
    **_each(Cause.MEMBERS, "remove dismiss replace any-change"),
    **_each(Cause.HANDOVER, "transfer scatter-leaders gather-leaders"),
    **_each(Cause.MIGRATION, "reshape found alter"),
    **_each(Cause.UPGRADE, "upgrade downgrade finalize"),
    **_each(Cause.BACKEND, "backend-restart backend-errors backend-delays"),
}
"""What each kind of fault causes. Any other kind is `Cause.OTHER`."""

COMMANDS: dict[bytes, Cause] = {
    b"KEYSPACE": Cause.MIGRATION,
    **dict.fromkeys((b"SWAPDB", b"FLUSHDB", b"FLUSHALL"), Cause.FLUSH),
    **dict.fromkeys(b"EXEC EVAL EVALSHA EVAL_RO EVALSHA_RO FCALL FCALL_RO".split(), Cause.CONTENTION),
    b"COMITY.FINALIZE": Cause.UPGRADE,
}
"""What a command causes until it has its reply."""
CONTENDS_AFTER_NS = 100 * MILLISECOND_NS
"""A shorter script or transaction explains only `BUSY`."""
THROTTLED_SNAPSHOT_NS = 20_000 * MILLISECOND_NS
"""How long a replica may need to catch up in a case that lowers the rate of snapshots."""
LONGEST_JITTER = 8
"""A frame's jitter hardly ever exceeds this multiple of its mean."""
FAR_US = 50_000
"""On a topology with a longer link, only the symptoms that nothing explains are violations."""


def after(owner: object, method: str, observer: Callable[..., object]) -> None:
    """Call `observer` with the arguments of each call of an object's method, once that has returned."""
    original = getattr(owner, method)

    def observed(*arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)
        observer(*arguments, **options)
        return result

    setattr(owner, method, observed)


class Sources:
    """Fills a timeline."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._network = cluster, cluster.network
        self.timeline = Timeline(cluster.world)
        settings = cluster.case.settings
        self.timeline.add(Cause.FOUNDING)
        self._voters = set(cluster.processes) - set(settings.gateways)
        self._may_lack_members = False
        self._catalogue_version = 0
        self._cut_links: set[tuple[int, int]] = set()
        limits = settings.hardware or Hardware()
        self.timeline.update(
            Cause.LOAD, (), bool(limits.link_bytes_per_s or limits.read_us or limits.command_us)
        )
        # A node may wait for its own lease and for that of a peer, or for two elections.
        waits_ns = (settings.options.get(name, 0) for name in ("lease_ns", "election_max_ns"))
        self.timeline.aftermath_ns = max(self.timeline.aftermath_ns, 2 * max(waits_ns))
        if "NodeLimits.transfer_rate_bytes" in settings.thresholds:
            self.timeline.aftermath_ns += THROTTLED_SNAPSHOT_NS
        is_far = any(each > FAR_US for row in settings.latencies_us for each in row)
        self.timeline.update(Cause.OTHER, (), is_far or bool(settings.speeds))
        after(cluster, "record_event", self._on_event)
        after(cluster, "process_died", self._on_died)
        after(self._network, "cut", self._check_link)
        after(self._network, "reconnect", self._check_link)
        after(self._network, "heal", self.check_links)
        after(self._network, "reset", self._on_reset)
        self._sampled: tuple[bool, ...] = ()
        self.sample()

    def on_fault(self, fault: Fault) -> None:
        cause = FAULTS.get(fault.kind, Cause.OTHER)
        self._may_lack_members |= cause is Cause.MEMBERS
        if cause is Cause.LOST_DATA:
            self.timeline.update(cause, () if fault.kind == "rot-chunks" else fault.nodes, True)
        elif cause:
            self.timeline.add(
                cause, fault.nodes, fault.duration_ms * MILLISECOND_NS + self._overhang_ns(fault)
            )

    def _overhang_ns(self, fault: Fault) -> int:
        """Return how long a write or a frame that a fault has slowed may stay under way after its end."""
        settings = self._cluster.case.settings
        if fault.kind == "slow-disk":
            return fault.amount * max(*settings.fsync_us, *settings.job_us) * MICROSECOND_NS
        if fault.kind == "slow-link":
            latency_ns = self._network.links[fault.nodes[0], fault.nodes[1]].latency_ns
            return fault.amount * (latency_ns + LONGEST_JITTER * settings.jitter_us * MICROSECOND_NS)
        return 0

    def on_answered(self, request: Request, now_ns: int) -> None:
        cause = COMMANDS.get(request.name)
        if cause is Cause.CONTENTION and now_ns - request.sent_ns <= CONTENDS_AFTER_NS:
            cause = Cause.SCRIPT
        if cause is not None:
            self.timeline.episodes.append(Episode(cause, (), request.sent_ns, now_ns))

    def on_log_event(self, node: int, event: str, fields: dict[str, object]) -> None:
        host = self._cluster.processes[node].host
        if fields.get("planned"):
            self.timeline.add(Cause.HANDOVER)
        elif event == "catalogue adopted" and host is not None:
            catalogue = host.metadata_group.catalogue
            if catalogue.version >= self._catalogue_version or self._cluster.has_forked:
                self._catalogue_version = catalogue.version
                # The last stage only removes the old groups, and may wait long for a backup to copy them.
                is_moving = any(each.stage != CLEARING for each in catalogue.migrations.values())
                self.timeline.update(Cause.MIGRATION, (), is_moving)
        elif event == "view":
            self.timeline.add(Cause.VIEW)
        elif event == "keyspace has no leader":
            self.check_links()

    def sample(self) -> None:
        """Note the causes that workloads switch on and off directly."""
        cluster = self._cluster
        is_backend_faulty = bool(
            cluster.trial.replication == "engine" and not cluster.healed and not cluster.backend_link.is_quiet
        )
        present = (
            bool(self._network.loss),
            bool(self._network.reorder),
            is_backend_faulty,
            self._may_lack_members and self._lacks_members(),
        )
        if present != self._sampled:
            self._sampled = present
            causes = (Cause.LOSS, Cause.REORDERING, Cause.BACKEND, Cause.MEMBERS)
            for cause, is_present in zip(causes, present, strict=True):
                self.timeline.update(cause, (), is_present)

    def _lacks_members(self) -> bool:
        hosts = (process.host for process in self._cluster.processes.values() if process.host is not None)
        return any(set(host.metadata_group.members.voters) != self._voters for host in hosts)

    def add_delays(self, began_ns: int) -> None:
        """Record the case's explicit timing choices, which shrinking makes of faults."""
        for delay in self._cluster.case.delays:
            from_ns, to_ns = (
                began_ns + round(each * MILLISECOND_NS)
                for each in (delay.from_ms, max(delay.to_ms, delay.until_ms))
            )
            self.timeline.episodes.append(Episode(Cause.SLOW, (delay.node,), from_ns, to_ns))

    def _on_died(self, node: int) -> None:
        self.timeline.update(Cause.DOWN, (node,), True)
        # Behind a cut, a peer gets no reset, and sends into its dead connection until that times out.
        for pair in sorted(self._cut_links):
            if node in pair:
                self.timeline.add(Cause.LINK, pair, LINK_TIMEOUT_NS)

    def _on_event(self, node: int, what: str) -> None:
        if what in ("boot", "stop"):
            self.timeline.update(Cause.DOWN, (node,), what == "stop")
        if what in ("boot", "pause", "resume"):
            self.timeline.update(Cause.SLOW, (node,), what == "pause")
        if what.startswith("fault ") and what.removeprefix("fault ") not in FAULTS:
            self.timeline.add(Cause.OTHER)
        if what in ("disk lost", "disk rolled back", "damage found"):
            self.timeline.update(Cause.LOST_DATA, (node,), True)

    def _check_link(self, source: int, target: int) -> None:
        is_cut = bool(self._network.links[source, target].cuts)
        (self._cut_links.add if is_cut else self._cut_links.discard)((source, target))
        self.timeline.update(Cause.LINK, (source, target), is_cut)

    def check_links(self) -> None:
        """Note the links that a workload has cut directly, and then `sample`."""
        cut = {pair for pair, link in self._network.links.items() if link.cuts}
        for pair in sorted(cut ^ self._cut_links):
            self._check_link(*pair)
        self.sample()

    def _on_reset(self, link: Link) -> None:
        self.timeline.add(Cause.LINK, (link.source, link.target))
