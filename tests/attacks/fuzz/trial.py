"""One fuzzing run: attack a cluster under load, then check its health and data."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.attacks.fuzz.attacker import Attacker, attackers
from tests.attacks.fuzz.load import KEYSPACES, Writer
from tests.attacks.latency_monitor import LatencyMonitor
from tests.support.real_nodes import NodeProcess, Nodes, running_cluster
from tests.support.waiting import until

from comity.keyspaces.catalogue import FIRST_GROUP_ID

DIVERGES = frozenset({"kept-paxos"})
"""Keyspaces whose digests are not compared, because a replica may legitimately lack committed values."""
MAX_MEMORY_MB = 700
STALL_S = 1.0
REPORT_INTERVAL_S = 5.0
POLL_S = 0.1
EXIT_S = 3.0
"""How long a node may take to exit after the last forged message."""


class FuzzRun:
    """A three-node cluster with extra keyspaces, given as a mapping from name to protocol."""

    def __init__(self, nodes: Nodes, keyspaces: Mapping[str, str]) -> None:
        self.nodes = nodes
        self.keyspaces = [("default", 0, "raft")]
        for number, (name, protocol) in enumerate(keyspaces.items()):
            assert nodes.change("KEYSPACE", "CREATE", name, "REPLICATION", protocol) == b"OK"
            self.keyspaces.append((name, FIRST_GROUP_ID + number, protocol))
        self.wait_until_writable(nodes.all)

    def wait_until_writable(self, nodes: Sequence[NodeProcess]) -> None:
        """Wait until each node accepts a write in every keyspace."""
        for name, _, _ in self.keyspaces:
            key = "k" if name == "default" else f"{name}:k"
            for node in nodes:
                until(f"{name} at node {node.number}", lambda: node.call("SET", key, "v") == b"OK")  # noqa: B023

    def attack(
        self, kinds: Sequence[str], seconds: float, seed: int, report: Callable[[str], None]
    ) -> list[str]:
        """Run the attackers for `seconds` and return descriptions of the problems found."""
        nodes = self.nodes.all
        writers = [Writer(node, "default") for node in nodes[1:]]
        writers += [Writer(nodes[number % 3], name) for number, (name, _, _) in enumerate(self.keyspaces)]
        monitors = [LatencyMonitor(node) for node in nodes]
        attacks = attackers(kinds, seed, nodes, self.keyspaces)
        threads: list[Writer | LatencyMonitor | Attacker] = [*writers, *monitors, *attacks.values()]
        for thread in threads:
            thread.start()
        began_s = reported_s = time.monotonic()
        try:
            while (now_s := time.monotonic()) < began_s + seconds and self._all_run():
                if now_s >= reported_s + REPORT_INTERVAL_S:
                    reported_s = now_s
                    done = ", ".join(f"{kind} {attacker.count:,}" for kind, attacker in attacks.items())
                    report(f"{now_s - began_s:4.0f} s  {done}; {describe(writers, monitors)}")
                time.sleep(POLL_S)
                self._restart_contradicted(kinds)
            assert all(attacker.is_alive() for attacker in attacks.values()), "an attacker failed"
        finally:
            for thread in threads:
                thread.over.set()
            for thread in threads:
                thread.join()
        time.sleep(EXIT_S * ("member" in kinds))
        self._restart_contradicted(kinds)
        return list(self._judge(kinds, writers, monitors))

    def _all_run(self) -> bool:
        return all(node.process.running or _stopped_by_contradiction(node) for node in self.nodes.all)

    def _restart_contradicted(self, kinds: Sequence[str]) -> None:
        """A node stops on purpose when a member contradicts its committed entries. It must start again."""
        for node in self.nodes.all:
            if "member" in kinds and _stopped_by_contradiction(node):
                node.start()

    def _judge(
        self, kinds: Sequence[str], writers: list[Writer], monitors: list[LatencyMonitor]
    ) -> Iterator[str]:
        for node in self.nodes.all:
            if not node.process.running:
                yield f"node {node.number} ended: {node.output()[-3000:]}"
        if not all(node.process.running for node in self.nodes.all):
            return
        for monitor in monitors:
            if monitor.stalled_s >= STALL_S:
                yield f"node {monitor.node.number} gave no answer for {monitor.stalled_s:.2f} s"
            if (size_mb := monitor.node.peak_memory_mb()) >= MAX_MEMORY_MB:
                yield f"node {monitor.node.number} took {size_mb} MB"
        try:
            # Forged batches can make the impersonated node's writes look like duplicates, so skip that node.
            self.wait_until_writable(self.nodes.all[:-1] if "member" in kinds else self.nodes.all)
        except AssertionError as error:
            yield str(error)
            return
        if "member" in kinds:
            return  # A member can forge any write, so the data cannot be checked.
        for writer in writers:
            yield from writer.lost(self.nodes.all)
        for name, _, _ in self.keyspaces:
            if name not in DIVERGES:
                yield from self._differ(name)

    def _differ(self, name: str) -> Iterator[str]:
        def digests() -> set[bytes]:
            return {node.call("COMITY.DIGEST", name)[1] for node in self.nodes.all}

        try:
            until("equal", lambda: len(digests()) == 1)
        except AssertionError:
            yield f"the replicas of {name} differ"


def _stopped_by_contradiction(node: NodeProcess) -> bool:
    return not node.process.running and "contradicts entries that this node has committed" in node.output()


def describe(writers: Sequence[Writer], monitors: Sequence[LatencyMonitor]) -> str:
    """Return a one-line summary of the statistics so far."""
    return (
        f"{sum(writer.acknowledged for writer in writers):,} writes acknowledged, "
        f"the slowest in {max(writer.slowest_s for writer in writers):.2f} s; "
        f"longest without an answer {max(monitor.stalled_s for monitor in monitors):.2f} s of work, "
        f"{max(monitor.silent_s for monitor in monitors):.2f} s in all"
    )


@contextmanager
def trial(directory: Path, keyspaces: Mapping[str, str] = KEYSPACES) -> Iterator[FuzzRun]:
    """Start a cluster on free ports and yield a fuzzing run for it."""
    with running_cluster(directory, 3) as nodes:
        yield FuzzRun(nodes, keyspaces)
