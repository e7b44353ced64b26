"""A randomized fault run of a chain, verified by the linearizability checker."""

from functools import partial

from tests.support.protocols import log_cluster as logs
from tests.support.protocols.cluster import MS, SECOND, Faults

from comity.protocols.chain import ChainCore, ChainOptions
from comity.protocols.chain.messages import CODEC
from comity.replica import ReadAt, SeededRng, View

KEYS = [b"a", b"b", b"c"]


class Chain(logs.Cluster[ChainCore]):
    """A chain replication cluster, with no faults until a test injects them."""

    codec, make, default_options = CODEC, ChainCore, ChainOptions(reads="lease")


class FaultRun:
    """A seeded schedule of faults, client operations and view changes.

    The simulated metadata group promotes only nodes that the current tail reports as caught up, and always
    keeps at least one member.
    """

    def __init__(self, seed: int) -> None:
        stream = self.stream = SeededRng(seed, "storm")
        options = ChainOptions(
            reads=stream.pick(["lease", "lease", "confirm"]),
            clock_drift_ppm=stream.pick([0, 10_000, 200_000, 200_000]),
            max_append_bytes=stream.pick([150, 1000, 1 << 19]),
            max_inflight_messages=stream.pick([1, 3, 64]),
            keep_log_bytes=stream.pick([1, 300]),
            max_log_bytes=stream.pick([300, 1 << 20]),
            max_uncommitted_bytes=stream.pick([1000, 1 << 20]),
        )
        size = stream.pick([2, 3, 3, 4])
        members = stream.pick([size, size, size - 1])
        joining = tuple(range(members + 1, size + 1))
        faults = Faults(
            loss=stream.pick([0.0, 0.0, 0.02, 0.1]),
            double=stream.pick([0.0, 0.05]),
            delay=(MS // 20, 2 * MS),
            slow=stream.pick([0.0, 0.02, 0.05]),
            slow_delay=(2 * MS, 1500 * MS),
            sync=(MS // 10, stream.pick([2 * MS, 2 * MS, 40 * MS])),
        )
        view = View(1, tuple(range(1, members + 1)), joining)
        self.cluster = Chain(seed, size, options, view, faults, drift=True)
        self.views_late = stream.chance(0.7)
        self.partitions = stream.chance(0.7)
        self.crashes = stream.chance(0.6)
        self.pause_ms = stream.pick([5, 20, 40])
        self.calm = False
        for _ in range(2 + stream.below(4)):
            self.cluster.after(stream.below(50) * MS, self.operate)
        self.cluster.after(100 * MS, self.control)
        self.cluster.after(150 * MS, self.inject_fault)
        for number in self.cluster.nodes:
            self.cluster.after(stream.below(400) * MS, partial(self.flush, number))

    # -- recurring actions

    def operate(self) -> None:
        """Start a client operation and schedule the next one without waiting for the result."""
        if self.calm:
            return
        ask = self.cluster.write if self.stream.chance(0.4) else self.cluster.read
        if up := self.cluster.up():
            ask(self.stream.pick(up), self.stream.pick(KEYS))
        self.cluster.after(self.stream.between(1, 2 * self.pause_ms) * MS, self.operate)

    def flush(self, number: int) -> None:
        self.cluster.flush(number)
        self.cluster.after(self.stream.between(100, 800) * MS, lambda: self.flush(number))

    def inject_fault(self) -> None:
        """Inject a crash or a partition and schedule its end."""
        cluster, stream = self.cluster, self.stream
        if self.calm:
            return
        numbers = list(cluster.nodes)
        number = stream.pick(numbers)
        dice = stream.unit()
        if dice < 0.35 and self.crashes:
            cluster.crash(number, stream.below(5))
            cluster.after(stream.pick([1, 20, 300, 900]) * MS, partial(cluster.restart, number))
        elif dice < 0.75 and self.partitions:
            pairs = [(number, other) for other in numbers if other != number]
            if stream.chance(0.3):
                pairs = [stream.pick(pairs)]
            both = stream.chance(0.7)
            cluster.cut |= set(pairs) | ({(other, one) for one, other in pairs} if both else set())
            cluster.after(stream.pick([100, 500, 1500]) * MS, cluster.partition)
        cluster.after(stream.between(50, 500) * MS, self.inject_fault)

    def control(self) -> None:
        """Act as the metadata group: remove, promote and re-add nodes."""
        cluster, stream = self.cluster, self.stream
        view = cluster.latest
        nodes, joining = list(view.nodes), list(view.joining)
        tail = cluster.nodes[nodes[-1]]
        informed = tail.alive and tail.core.chain.view.epoch == view.epoch
        reported = list(tail.core.caught_up) if informed else []
        changed = False
        if reported and stream.chance(0.6):
            nodes.append(reported[0])
            joining.remove(reported[0])
            changed = True
        if not self.calm and len(nodes) > 1 and stream.chance(0.12):
            gone = [stream.pick(nodes)]
            if changed and stream.chance(0.5):
                gone = nodes[:-1]
            nodes = [node for node in nodes if node not in gone]
            changed = True
        missing = [node for node in cluster.nodes if node not in nodes and node not in joining]
        if missing and stream.chance(0.25):
            joining.append(stream.pick(missing))
            changed = True
        if changed:
            late = self.views_late and not self.calm and stream.chance(0.6)
            cluster.issue_view_with_delays(
                View(view.epoch + 1, tuple(nodes), tuple(joining)), (1500 if late else 20) * MS
            )
        cluster.after(stream.between(30, 250) * MS, self.control)

    # -- the whole run

    def run(self) -> Chain:
        """Run with faults, then without; assert linearizability and that every node rejoins the chain."""
        cluster = self.cluster
        cluster.run(5 * SECOND)
        self.calm = True
        cluster.partition()
        cluster.faults = Chain.faults
        for number in cluster.nodes:
            cluster.restart(number)
        everyone = sorted(cluster.nodes)
        whole = cluster.run(30 * SECOND, lambda: sorted(cluster.latest.nodes) == everyone)
        assert whole, f"not all nodes rejoined the chain: {self.statuses()}"
        cluster.run(3 * SECOND)
        before = max(cluster.committed)
        outcomes = cluster.propose(cluster.latest.nodes[0])
        cluster.run(2 * SECOND)
        assert max(cluster.committed) > before, f"nothing is written: {outcomes} {self.statuses()}"
        for number in everyone:
            core = cluster[number]
            core.deep_check()
            assert core.log.commit == max(cluster.committed), f"not all is applied: {self.statuses()}"
            assert cluster.nodes[number].disk.state == cluster.nodes[everyone[0]].disk.state
            read = cluster.ask(number)
            cluster.run(SECOND)
            assert isinstance(read[0], ReadAt), f"node {number} does not read: {read}"
        cluster.verify()
        return cluster

    def statuses(self) -> list[object]:
        return [dict(node.core.status()) for node in self.cluster.nodes.values()]
