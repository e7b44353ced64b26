"""The nemesis injects, heals and reports faults, in a sequence determined by its seed."""

import random
import sys
from collections import Counter
from pathlib import Path
from typing import Any, cast

import pytest
from tests.support.waiting import until

from comity.chaos import faults
from comity.chaos.cluster import Cluster
from comity.chaos.faults import FAULT_FAMILIES, Fault, FaultEvent, Nemesis, draw_fault
from comity.chaos.workload_keys import Keys, Kind, kind_of
from comity.ops.processes import ProcessFailed, ServerProcess
from comity.ops.stopwatch import Stopwatch


class FakeNode:
    def __init__(self, number: int, actions: list[str]) -> None:
        self.number = number
        self.name = f"node {number}"
        self.exit_code = 70
        self.crash_once = False
        self._actions = actions

    def kill(self) -> None:
        self._actions.append(f"kill {self.number}")

    def pause(self) -> None:
        self._actions.append(f"pause {self.number}")

    def stop(self) -> int:
        self._actions.append(f"stop {self.number}")
        return 0

    def crashed(self) -> bool:
        crashed, self.crash_once = self.crash_once, False
        return crashed

    def tail(self) -> str:
        return "broken invariant"


class FakeCluster:
    """A fake cluster that records the actions applied to it."""

    def __init__(self, nodes: int = 3) -> None:
        self.actions: list[str] = []
        self.nodes = [FakeNode(number, self.actions) for number in range(1, nodes + 1)]
        self.quorum = nodes // 2 + 1
        self.network, self.processes = self, self.nodes

    def leader(self) -> FakeNode:
        return self.nodes[0]

    def cut(self, source: int, target: int) -> None:
        self.actions.append(f"cut {source}>{target}")

    def heal(self) -> None:
        self.actions.append("heal")

    def restore(self) -> None:
        self.actions.append("restore")

    def wait_ready(self, timeout_s: float) -> None:
        self.actions.append("ready")


def cluster_of(fake: FakeCluster) -> Cluster:
    return cast("Cluster", fake)


def injected(fault: Fault, nodes: int = 3, seed: int = 1) -> list[str]:
    fake = FakeCluster(nodes)
    fault.inject(cluster_of(fake), random.Random(seed))
    return fake.actions


def fault_named(kind: str) -> Fault:
    return next(fault for family in FAULT_FAMILIES.values() for fault in family if fault.kind == kind)


def test_faults_of_the_leader_hit_the_leader() -> None:
    assert injected(fault_named("kill -9 leader")) == ["kill 1"]
    assert injected(fault_named("pause leader")) == ["pause 1"]
    assert injected(fault_named("restart leader")) == ["stop 1"]


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_majority_is_one_more_than_half(nodes: int) -> None:
    assert len(set(injected(fault_named("kill -9 majority"), nodes))) == nodes // 2 + 1
    assert len(set(injected(fault_named("pause majority"), nodes))) == nodes // 2 + 1


def test_isolating_leader_cuts_both_directions_to_every_node() -> None:
    assert set(injected(fault_named("cut off leader"))) == {"cut 1>2", "cut 2>1", "cut 1>3", "cut 3>1"}


@pytest.mark.parametrize("seed", range(6))
def test_a_one_way_cut_goes_one_way(seed: int) -> None:
    for kind in ("cut one way: mute", "cut one way: deaf"):
        links = {
            tuple(actions.removeprefix("cut ").split(">"))
            for actions in injected(fault_named(kind), seed=seed)
        }
        assert len(links) == 2
        assert not links & {(target, source) for source, target in links}


@pytest.mark.parametrize("seed", range(6))
def test_partial_partition_cuts_only_one_pair_of_nodes(seed: int) -> None:
    links = injected(fault_named("cut partly"), seed=seed)
    assert len(links) == 2
    assert len({end for link in links for end in link.removeprefix("cut ").split(">")}) == 2


def test_a_split_leaves_a_majority_on_one_side() -> None:
    for nodes, links in ((3, 2 * 1 * 2), (5, 2 * 2 * 3)):
        assert len(set(injected(fault_named("split"), nodes))) == links


def test_same_seed_picks_same_faults() -> None:
    def drawn(seed: int) -> list[str]:
        rng = random.Random(seed)
        return [draw_fault(["kill", "pause", "cut"], rng).kind for _ in range(50)]

    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)


def test_only_requested_fault_families_are_picked() -> None:
    rng = random.Random(1)
    kinds = {draw_fault(["pause"], rng).kind for _ in range(100)}
    assert kinds == {fault.kind for fault in FAULT_FAMILIES["pause"]}


def run_nemesis(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, is_done: Any, **options: Any) -> Nemesis:
    """Run a nemesis with very short faults until `is_done` is true for it, and return it."""
    quick = {
        name: tuple(Fault(f.kind, f.inject, (0.0, 0.01), f.weight, f.flaps) for f in family)
        for name, family in FAULT_FAMILIES.items()
    }
    monkeypatch.setattr(faults, "FAULT_FAMILIES", quick)
    monkeypatch.setattr(random.Random, "uniform", lambda self, low, high: min(low, 0.001))
    nemesis = Nemesis(cluster_of(fake), ["kill", "pause", "restart", "cut"], 3, **options)
    nemesis.start()
    until("the nemesis", lambda: is_done(nemesis), 20, pause_s=0.001)
    nemesis.finish()
    return nemesis


def test_every_fault_is_healed_and_reported_at_start_and_end(monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeCluster()
    reported: list[FaultEvent] = []
    nemesis = run_nemesis(fake, monkeypatch, lambda n: len(n.events) >= 20, on_event=reported.append)
    assert nemesis.error is None
    assert fake.actions[-1] == "restore"
    assert all(event.healed_ns >= event.began_ns > 0 for event in nemesis.events)
    assert Counter(map(id, reported)) == {id(event): 2 for event in nemesis.events}
    assert fake.actions.count("ready") > 5


def test_crashed_node_is_reported_with_log_tail(monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeCluster()
    fake.nodes[1].crash_once = True
    nemesis = run_nemesis(fake, monkeypatch, lambda n: len(n.events) >= 3)
    assert nemesis.crashes == ["node 2 exited unexpectedly with exit code 70\nbroken invariant"]


# -- processes


def sleeper(tmp_path: Path, code: str) -> ServerProcess:
    return ServerProcess("sleeper", [sys.executable, "-uc", code], tmp_path / "log")


SLEEP = "import time; print('up', flush=True); time.sleep(60)"
STUBBORN = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {SLEEP}"


def state_of(pid: int | None) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_process_is_paused_resumed_killed_and_started_again(tmp_path: Path) -> None:
    process = sleeper(tmp_path, SLEEP)
    process.start()
    try:
        until("the process", lambda: process.tail(1) == "up", 10)
        first = process.pid
        process.start()
        assert process.pid == first, "starting a running process has no effect"
        process.pause()
        until("SIGSTOP", lambda: state_of(first) == "T", 5)
        process.resume()
        until("SIGCONT", lambda: state_of(first) == "S", 5)
        process.pause()
        process.kill()
        assert not process.running
        assert not process.crashed(), "killed is not crashed"
        process.start()
        assert process.pid not in {None, first}
        assert process.starts == 2
    finally:
        process.kill()


def test_unexpected_exit_is_reported_as_crash_once(tmp_path: Path) -> None:
    process = sleeper(tmp_path, "raise SystemExit('the last words')")
    process.start()
    until("its end", lambda: not process.running, 10)
    assert process.crashed()
    assert not process.crashed()
    assert process.tail(1) == "the last words"
    with pytest.raises(ProcessFailed, match="the last words"):
        process.expect_running()


def test_a_process_that_does_not_stop_is_killed_and_reported(tmp_path: Path) -> None:
    process = sleeper(tmp_path, STUBBORN)
    process.start()
    until("the process", lambda: process.tail(1) == "up", 10)
    watch = Stopwatch()
    with pytest.raises(ProcessFailed, match="did not stop"):
        process.stop(timeout_s=0.3)
    assert watch.elapsed_s() < 10
    assert not process.running


# -- keys


def test_ledger_keys_are_unique_and_register_keys_rotate() -> None:
    keys, rng = Keys(active=2, operations_per_key=10), random.Random(1)
    ledger = [keys.pick(Kind.LEDGER, rng) for _ in range(100)]
    assert len(set(ledger)) == 100
    used = Counter(keys.pick(Kind.REGISTER, rng) for _ in range(200))
    assert max(used.values()) <= 10
    assert len(used) >= 20
    assert {kind_of(key) for key in used} == {Kind.REGISTER}
