"""Seeded random faults, clients and view changes for primary-backup, followed by a recovery check."""

from collections.abc import Callable
from functools import partial
from typing import Any

from tests.support.protocols.cluster import MS, Faults
from tests.unit.protocols.primary_backup.cluster import Group

from comity.protocols.primary_backup import PrimaryBackupOptions
from comity.replica import SeededRng, View

KEYS = (b"a", b"b", b"c")


def options_of(stream: SeededRng, mode: str = "sync", reads: str = "") -> PrimaryBackupOptions:
    """Return random options with small windows and short timeouts, to reach every code path."""
    bounded = mode == "async"
    heartbeat_ns = stream.pick([10, 10, 50]) * MS
    return PrimaryBackupOptions(
        mode=mode,
        reads=reads or ("confirm" if bounded else stream.pick(["confirm", "confirm", "lease"])),
        loss_entries=stream.pick([1, 3, 8]) if bounded else 0,
        loss_counts=stream.pick(["best", "every"]),
        lease_ns=stream.pick([100, 200]) * MS if heartbeat_ns < 50 * MS else 200 * MS,
        clock_drift_ppm=100_000,
        heartbeat_ns=heartbeat_ns,
        retry_ns=20 * MS,
        snapshot_retry_ns=20 * MS,
        read_expiry_ns=100 * MS,
        silent_ns=200 * MS,
        max_append_bytes=stream.pick([100, 300, 100_000]),
        max_inflight_bytes=100_000,
        max_inflight_messages=stream.pick([1, 2, 64]),
        keep_log_bytes=stream.pick([1, 300]),
        max_log_bytes=stream.pick([300, 1000, 1 << 20]),
        eager_commit=stream.chance(0.6),
        join_lag_entries=stream.pick([0, 2, 100]),
    )


class FaultRun:
    """One randomized run of a primary-backup group."""

    def __init__(self, seed: int, mode: str = "sync", reads: str = "") -> None:
        self.stream = stream = SeededRng(seed, "storm")
        self.size = stream.pick([3, 4, 4, 5])
        nodes = tuple(range(1, stream.pick([1, 2, 3]) + 1))
        joining = tuple(range(len(nodes) + 1, self.size + 1)) if stream.chance(0.6) else ()
        options = options_of(stream, mode, reads)
        faults = Faults(
            loss=stream.pick([0.0, 0.02, 0.15]),
            double=stream.pick([0.0, 0.05]),
            delay=(MS // 10, 2 * MS),
            slow=stream.pick([0.0, 0.03, 0.2]),
            slow_delay=(MS, 60 * MS),
            sync=(MS // 8, stream.pick([MS // 2, 5 * MS])),
        )
        self.cluster = Group(seed, self.size, options, View(1, nodes, joining), faults, drift=True)
        self.bounded = mode == "async"
        self.crashing = stream.pick([0.0, 0.5, 1.0])
        self.cutting = stream.pick([0.0, 0.5, 1.0])
        self.changing = stream.pick([0.3, 1.0, 2.0])
        self.faults_active = True
        self.failovers = 0
        self.lost: list[bytes] = []
        self.quiet_ns = 0
        """The time until which no view is sent, so that a deposed primary does not learn of its removal."""

    # -- recurring actions

    def repeat(self, every_ns: int, action: Callable[[], None]) -> None:
        def act() -> None:
            if self.faults_active:
                action()
                self.cluster.after(self.stream.between(every_ns // 3, 2 * every_ns), act)

        self.cluster.after(self.stream.below(every_ns), act)

    def any_up(self) -> int:
        up = self.cluster.up()
        return self.stream.pick(up) if up else 0

    def likely_primary(self) -> int:
        """Return a running node, usually one that believes it is the primary, even if deposed."""
        cluster = self.cluster
        leads = [
            number for number, node in cluster.nodes.items() if node.alive and node.core.leader == number
        ]
        return self.stream.pick(leads) if leads and self.stream.chance(0.85) else self.any_up()

    def write(self) -> None:
        if number := self.likely_primary():
            self.cluster.write(number, self.stream.pick(KEYS))

    def read(self) -> None:
        if number := self.likely_primary() if self.stream.chance(0.6) else self.any_up():
            self.cluster.read(number, self.stream.pick(KEYS))

    def crash_or_restart(self) -> None:
        cluster, stream = self.cluster, self.stream
        down = [number for number, node in cluster.nodes.items() if not node.alive]
        if down and stream.chance(0.7):
            cluster.restart(stream.pick(down))
        elif stream.chance(self.crashing):
            number = self.likely_primary() if stream.chance(0.5) else self.any_up()
            if number:
                cluster.crash(number, stream.below(5))
                if stream.chance(0.4):  # Restart immediately.
                    cluster.restart(number)

    def crash_and_promote(self) -> None:
        """Crash a backup during a write, restart it and make it primary. It must still have all it
        acknowledged.
        """
        cluster = self.cluster
        members = [number for number in cluster.latest.nodes[1:] if cluster.nodes[number].alive]
        busy = [number for number in members if cluster.nodes[number].disk.unsynced]
        if self.bounded or not members or cluster.now_ns < self.quiet_ns:
            return
        successor = self.stream.pick(busy or members)
        cluster.crash(successor, self.stream.below(5))
        cluster.restart(successor)
        cluster.change((successor,), tuple(number for number in cluster.nodes if number != successor))

    def cut_or_heal(self) -> None:
        cluster, stream = self.cluster, self.stream
        if cluster.now_ns < self.quiet_ns:
            return
        if cluster.cut:
            cluster.cut = set()
        elif stream.chance(self.cutting):
            if stream.chance(0.5):
                lone = self.likely_primary() or 1
                cluster.cut = {(lone, other) for other in cluster.nodes if other != lone}
                if stream.chance(0.7):
                    cluster.cut |= {(other, lone) for other in cluster.nodes if other != lone}
            else:
                cluster.cut = {
                    (one, other)
                    for one in cluster.nodes
                    for other in cluster.nodes
                    if one != other and stream.chance(0.3)
                }

    def depose(self) -> None:
        """Partition the primary and fail over at once, while clients keep reading from the old primary."""
        cluster = self.cluster
        first = cluster.primary()
        rest = [
            number for number in (*cluster.latest.nodes[1:], *sorted(cluster.declared)) if number != first
        ]
        if self.bounded or cluster.cut or not first or not rest or not cluster.nodes[rest[0]].alive:
            return
        others = [number for number in cluster.nodes if number != first]
        cluster.cut = {(first, other) for other in others} | {(other, first) for other in others}
        successor = rest[0]
        self.quiet_ns = cluster.now_ns + 250 * MS
        joining = tuple(number for number in cluster.nodes if number not in {successor, first})
        cluster.change((successor,), joining, spread_ns=2 * MS, late=(first,))
        for delay_ns in range(0, 250 * MS, 2 * MS):
            cluster.after(delay_ns, partial(self.ask, cluster.read, first))
            cluster.after(delay_ns, partial(self.ask, cluster.write, successor))
        cluster.after(250 * MS, cluster.cut.clear)

    def flush(self) -> None:
        if number := self.any_up():
            self.cluster.flush(number)

    def resend_view(self) -> None:
        """Resend the latest view to a random node."""
        if (number := self.any_up()) and self.cluster.now_ns >= self.quiet_ns:
            self.cluster.deliver_view(number, self.cluster.latest)

    def change(self) -> None:
        cluster, stream = self.cluster, self.stream
        if cluster.now_ns < self.quiet_ns:
            return
        candidates = sorted({*cluster.latest.nodes, *cluster.declared})
        before = cluster.latest.nodes[0]
        nodes = stream.shuffled(candidates)[: stream.between(1, len(candidates))]
        best = self.bounded and cluster.options.loss_counts == "best"
        if self.bounded:
            # The loss bound covers one failure at a time, so wait until it holds in the current view.
            first = cluster.primary()
            if not first or (
                len(candidates) > 1
                and (losses := cluster[first].primary.loss_tracker).exceeds_limit(losses.replicated_index)
            ):
                return
        if best:
            # Promote the most up-to-date node, and remove only nodes that are behind those that stay.
            settled = [
                cluster.nodes[number].alive
                and cluster[number].view_state.view.epoch == cluster.latest.epoch
                and (number == before or cluster[number].incoming.applied_matches_primary())
                for number in candidates
            ]
            if not all(settled):
                return
            others = [number for number in candidates if number != before]
            ranked = sorted(others, key=lambda number: (cluster[number].position, number), reverse=True)
            if stream.chance(0.5) or not ranked:
                ranked = [before, *ranked]
            nodes = ranked[: len(nodes)]
        self.failovers += nodes[0] != cluster.latest.nodes[0]
        joining = tuple(
            number
            for number in stream.shuffled(sorted(cluster.nodes))
            if number not in nodes and stream.chance(0.7)
        )
        cluster.change(tuple(nodes), joining, spread_ns=stream.pick([0, 20, 200]) * MS)
        if best:
            # The successor leaves the old primary last, so that it receives whatever the others receive.
            for number in candidates:
                if number not in {nodes[0], before}:
                    cluster.deliver_view(number, cluster.latest)
        for _ in range(6):  # Send requests to both the old and the new primary during the change.
            cluster.after(stream.below(60 * MS), partial(self.ask, cluster.write, before))
            cluster.after(stream.below(60 * MS), partial(self.ask, cluster.read, before))
            cluster.after(stream.below(60 * MS), partial(self.ask, cluster.write, nodes[0]))

    def ask(self, what: Callable[[int, bytes], object], number: int) -> None:
        if self.faults_active and self.cluster.nodes[number].alive:
            what(number, self.stream.pick(KEYS))

    # -- the run

    def run(self, duration_ns: int = 1500 * MS) -> None:
        self.repeat(6 * MS, self.write)
        self.repeat(9 * MS, self.read)
        self.repeat(60 * MS, self.crash_or_restart)
        self.repeat(80 * MS, self.cut_or_heal)
        self.repeat(30 * MS, self.flush)
        if self.crashing:
            self.repeat(250 * MS, self.crash_and_promote)
        if self.cutting:
            self.repeat(600 * MS, self.depose)
        self.repeat(40 * MS, self.resend_view)
        self.repeat(int(150 * MS / self.changing), self.change)
        self.cluster.run(duration_ns)
        for node in self.cluster.nodes.values():
            if node.alive:
                node.core.deep_check()

    def recover(self) -> None:
        """End all faults and assert that every node rejoins, converges and serves reads."""
        self.faults_active = False
        cluster = self.cluster
        cluster.partition()
        cluster.faults = Group.faults
        for number in cluster.nodes:
            cluster.restart(number)
            cluster.deliver_view(number, cluster.latest)
        all_nodes = tuple(sorted(cluster.nodes))
        nodes = cluster.latest.nodes
        cluster.change(nodes, tuple(number for number in all_nodes if number not in nodes))
        for number in all_nodes:
            cluster.after(50 * MS, partial(cluster.flush, number))
            cluster.after(300 * MS, partial(cluster.flush, number))
        joined = cluster.run(4000 * MS, lambda: {*cluster.latest.nodes, *cluster.declared} == set(all_nodes))
        assert joined, f"not all caught up: {[cluster[number].status() for number in all_nodes]}"
        cluster.change((nodes[0], *(number for number in all_nodes if number != nodes[0])))
        cluster.run(500 * MS)
        primary = cluster.primary()
        assert primary, "there is no primary"
        value = cluster.write(primary, b"a")
        cluster.run(300 * MS)
        assert value in cluster.acknowledged, f"the last write was not committed: {cluster[primary].status()}"
        for node in cluster.nodes.values():
            if self.bounded:
                node.disk.reads.clear()  # These reads wait for an index in a history that was lost.
        for number in all_nodes:
            request = cluster.read(number, b"a")
            cluster.run(300 * MS)
            assert request not in cluster.nodes[number].waiting, f"node {number} does not answer a read"
            assert not cluster.nodes[number].disk.reads
            assert cluster.nodes[number].disk.state.commands == cluster.nodes[primary].disk.state.commands, (
                f"node {number} differs from primary {primary}"
            )
            cluster[number].deep_check()
        kept = set(cluster.nodes[primary].disk.state.commands)
        self.lost = [value for value in cluster.acknowledged if value not in kept]
        bound = cluster.options.loss_entries * self.failovers if self.bounded else 0
        assert len(self.lost) <= bound, (
            f"{len(self.lost)} acknowledged writes were lost in {self.failovers} failovers, {bound} may be"
        )


def remove_primary(
    seed: int, *, cut: bool = False, writes: bool = False, drift_ppm: int = 0, **options: Any
) -> None:
    """Remove the primary from the view without notifying it, while its clients keep reading.

    With `cut` the primary is also partitioned, and with `writes` its clients also write. Its clock runs slow
    by `drift_ppm`, and the other clocks run fast by as much.
    """
    group = Group(seed, 3, PrimaryBackupOptions(clock_drift_ppm=drift_ppm, **options))
    for node in group.nodes.values():
        node.rate_ppm = -drift_ppm if node.number == 1 else drift_ppm
    group.run(group.random.between(200, 300) * MS)
    if cut:
        group.isolate(1)
    group.change((2, 3), spread_ns=0, late=(1,))
    for at_ms in range(0, 700, 3):
        group.after(at_ms * MS, partial(group.read, 1, b"a"))
        group.after(at_ms * MS, partial(group.write, 2, b"a"))
        if writes:
            group.after(at_ms * MS, partial(group.write, 1, b"a"))
    group.run(1000 * MS)
    group.verify()


def sole_survivor(seed: int, number: int) -> None:
    """Crash a node during writes and make it the only member. It must have every acknowledged write."""
    group = Group(seed, 3, faults=Faults(sync=(MS, 40 * MS)))
    for at_ms in range(100, 400, 2):
        group.after(at_ms * MS, partial(group.write, 1, b"a"))
    group.run(group.random.between(200, 300) * MS)
    group.crash(number)
    group.restart(number)
    group.change((number,), spread_ns=0)
    for at_ms in range(0, 200, 5):
        group.after(at_ms * MS, partial(group.write, number, b"b"))
        group.after(at_ms * MS, partial(group.read, number, b"a"))
    group.run(500 * MS)
    group.verify()
