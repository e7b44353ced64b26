"""Seeded random clients and faults for a Paxos cluster, with a linearizability check."""

from typing import Any

import msgspec
from tests.unit.protocols.paxos.cluster import CALM, FAST, MS, Cluster, Faults
from tests.unit.protocols.paxos.semantics import command, result

from comity.checkers import HistoryBuilder, Limits, Status, check_history
from comity.checkers.history import Event, EventType
from comity.replica import Answered, Outcome, Refused, SeededRng, View

LIMITS = Limits(time_ns=None, states=300_000, clock_ns=lambda: 0)
KEYS = ("a", "b", "c")
CLIENTS = 5


class FaultRun:
    """One randomized run: call `run_workload`, then `recover`, then `verify`.

    The plan "any" randomizes everything. The others each stress one area: "bounces" (crashes with slow
    disks), "views" (membership changes that some nodes learn late), "returns" (replicas leave and rejoin
    while keys are deleted) and "removals" (keys are created and deleted while messages are delayed).
    """

    def __init__(
        self,
        seed: int,
        *,
        plan: str = "any",
        lasting_ns: int = 1_500 * MS,
        pace_ns: int = 30 * MS,
    ) -> None:
        self.stream = SeededRng(seed, "storm")
        chance = self.stream.chance
        self.moving = chance(0.4) if plan == "any" else plan in {"views", "returns"}
        nodes = 5 if self.moving or (chance(0.3) and plan == "any") else 3
        first = (1, 2, 3) if self.moving or nodes == 3 else (1, 2, 3, 4, 5)
        collect_ns = 2 * MS if plan in {"returns", "removals"} else FAST.collect_ns
        options = msgspec.structs.replace(FAST, collect_ns=collect_ns)
        self.cluster = Cluster(seed, nodes, options=options, view=View(1, first))
        self.lasting_ns = lasting_ns
        self.pace_ns = pace_ns
        self.view_delay_ns = self.stream.pick([10 * MS, 60 * MS, 500 * MS])
        self.crashing, self.cutting = chance(0.6), chance(0.6)
        self.deleting = chance(0.6)
        self.faults_active = True
        cluster = self.cluster
        faults = cluster.faults = Faults(
            loss=self.stream.pick([0.0, 0.02, 0.1]),
            double=self.stream.pick([0.0, 0.05, 0.2]),
            delay=(MS // 10, self.stream.pick([MS, 8 * MS, 60 * MS])),
            sync=(MS // 20, self.stream.pick([MS // 2, 5 * MS, 80 * MS])),
            slow=self.stream.pick([0.0, 0.0, 0.05]),
            slow_delay=CALM.slow_delay,
        )
        self.keys: tuple[str, ...] = KEYS
        self.hold_ns = 0
        self.removing = 0.2
        self.fault_ns = 150 * MS
        if plan == "bounces":
            self.keys, self.fault_ns = KEYS[:1], 25 * MS
            self.crashing, self.cutting, self.deleting = True, False, False
            faults.sync, faults.delay, faults.loss = (MS // 20, 80 * MS), (MS // 10, MS), 0.1
        elif plan == "views":
            self.keys = KEYS[:1]
            self.crashing, self.cutting, self.deleting = False, False, False
            self.view_delay_ns = 800 * MS
            faults.sync, faults.delay = (MS // 20, MS), (MS // 10, 3 * MS)
        elif plan == "returns":
            self.keys = KEYS[:1]
            self.crashing = self.cutting = False
            self.deleting, self.hold_ns, self.view_delay_ns = True, 150 * MS, 5 * MS
            faults.sync, faults.delay, faults.slow, faults.loss = (MS // 20, MS), (MS // 10, 3 * MS), 0.0, 0.0
            self.pace_ns, self.removing = 100 * MS, 0.5
        elif plan == "removals":
            self.keys = KEYS[:1]
            self.crashing = False
            self.deleting = True
            faults.sync, faults.delay = (MS // 20, MS), (MS // 10, 3 * MS)
            faults.loss, faults.double, faults.slow = 0.05, 0.2, 0.05
        self.events: list[Event] = []
        self.processes = 0
        self.values = 0
        self.outcomes = {"ok": 0, "fail": 0, "info": 0}

    # -- clients

    def run_workload(self) -> None:
        """Run the clients while injecting faults."""
        cluster = self.cluster
        for _ in range(CLIENTS):
            self.client(self.new_process())
        cluster.after(self.stream.between(10 * MS, 100 * MS), self.fault)
        if self.moving:
            cluster.after(self.stream.between(100 * MS, 300 * MS), self.change_view)
        cluster.run(self.lasting_ns)
        self.faults_active = False
        cluster.run(300 * MS)

    def new_process(self) -> int:
        self.processes += 1
        return self.processes

    def client(self, process: int) -> None:
        """Start the next operation of a client process; its completion schedules another."""
        if not self.faults_active:
            return
        cluster = self.cluster
        up = cluster.up()
        if not up:
            cluster.after(10 * MS, lambda: self.client(process))
            return
        self.operate(process, self.stream.pick(up), self.stream.pick(self.keys), self.draw())

    def draw(self) -> tuple[str, list[Any]]:
        self.values += 1
        value = str(1_000 * self.values)
        kind = self.stream.unit()
        if self.deleting and kind < self.removing:
            return "DEL", []
        kind = self.stream.unit()
        if kind < 0.2:
            return "SET", [value]
        return ("INCR", []) if kind < 0.55 else ("GET", [])

    def operate(self, process: int, number: int, key: str, drawn: tuple[str, list[Any]]) -> None:
        name, arguments = drawn
        value = tuple(arguments) if arguments else None
        self.events.append(Event(process, EventType.INVOKE, name, key, value))

        def end(outcome: Outcome) -> None:
            following = process
            if isinstance(outcome, Answered):
                self.record(process, EventType.OK, name, key, result(outcome.reply))
            elif isinstance(outcome, Refused):
                self.record(process, EventType.FAIL, name, key, value)
            else:
                self.record(process, EventType.INFO, name, key, value)
                following = self.new_process()
            pause_ns = self.stream.below(self.pace_ns)
            self.cluster.after(pause_ns, lambda: self.client(following))

        self.cluster.execute(number, key.encode(), command(name, *arguments), end, writes=name != "GET")

    def record(self, process: int, kind: EventType, name: str, key: str, value: Any) -> None:
        self.outcomes[kind.value] += 1
        self.events.append(Event(process, kind, name, key, value))

    # -- faults

    def fault(self) -> None:
        if not self.faults_active:
            return
        cluster, stream = self.cluster, self.stream
        number = stream.pick(list(cluster.nodes))
        down = [node for node in cluster.nodes if node not in cluster.up()]
        if self.crashing and (stream.chance(0.5) or not self.cutting):
            if number in down:
                cluster.restart(number)
            elif not down:
                cluster.crash(number, keep=stream.pick([0, 0, 1, 9]))
                cluster.after(
                    stream.between(MS, stream.pick([10 * MS, 200 * MS])), lambda: cluster.restart(number)
                )
        elif self.cutting:
            cluster.partition()
            if stream.chance(0.6):
                cluster.isolate(number)
        cluster.after(stream.between(5 * MS, self.fault_ns), self.fault)

    def change_view(self) -> None:
        """Issue a joint view, then the final view once the joint one has settled, as the metadata
        group does.
        """
        cluster, stream = self.cluster, self.stream
        if self.faults_active and not cluster.latest.outgoing:
            old = cluster.latest.nodes
            new = tuple(sorted(stream.shuffled(list(cluster.nodes))[: stream.pick([3, 3, 4])]))
            cluster.issue_view_with_delays(
                View(cluster.latest.epoch + 1, new, outgoing=old), self.view_delay_ns
            )
        elif cluster.latest.outgoing and cluster.has_settled():
            cluster.issue_view_with_delays(
                View(cluster.latest.epoch + 1, cluster.latest.nodes), self.view_delay_ns
            )
        hold_ns = 0 if cluster.latest.outgoing else self.hold_ns
        cluster.after(hold_ns + stream.between(20 * MS, 80 * MS), self.change_view)

    # -- recovery and checks

    def recover(self) -> None:
        """End all faults and assert that every node responds and all tombstones are collected."""
        cluster = self.cluster
        cluster.partition()
        cluster.faults = CALM
        self.view_delay_ns = 10 * MS
        for number in list(cluster.nodes):
            cluster.restart(number)
            cluster.deliver_view(number, cluster.latest)
        calm = cluster.run(8_000 * MS, lambda: not cluster.latest.outgoing)
        assert calm, f"view {cluster.latest} never settled"
        cluster.run(700 * MS)
        for key in KEYS:
            for number in cluster.latest.nodes:
                process = self.new_process()
                self.events.append(Event(process, EventType.INVOKE, "GET", key))
                outcome = cluster.ask(
                    number, key.encode(), command("GET"), writes=False, deadline_ns=900 * MS
                )
                assert isinstance(outcome, Answered), f"node {number} does not answer: {outcome}"
                self.record(process, EventType.OK, "GET", key, result(outcome.reply))
        for key in KEYS:
            process = self.new_process()
            self.events.append(Event(process, EventType.INVOKE, "DEL", key))
            number = self.stream.pick(list(cluster.latest.nodes))
            outcome = cluster.ask(number, key.encode(), command("DEL"), deadline_ns=900 * MS)
            assert isinstance(outcome, Answered), f"node {number} does not answer: {outcome}"
            self.record(process, EventType.OK, "DEL", key, result(outcome.reply))
        assert cluster.run(5_000 * MS, self.collected), f"tombstones stay: {self.left()}"

    def left(self) -> list[tuple[int, bytes]]:
        nodes = self.cluster.latest.nodes
        return [(number, key) for number in nodes for key in self.cluster.nodes[number].disk.client_keys()]

    def collected(self) -> bool:
        return not self.left()

    def verify(self) -> None:
        """Assert that the history of each key is linearizable."""
        builder = HistoryBuilder()
        for event in self.events:
            builder.add(event)
        report = check_history(builder.build(), "kv", LIMITS)
        assert report.status is not Status.VIOLATION, [
            (verdict.key, verdict.explanation)
            for verdict in report.verdicts
            if verdict.status is Status.VIOLATION
        ]


def run_with_faults(seed: int, **how: Any) -> FaultRun:
    """Run the workload, recovery and checks for one seed."""
    fault_run = FaultRun(seed, **how)
    try:
        fault_run.run_workload()
        fault_run.recover()
        fault_run.verify()
    except Exception as error:
        raise AssertionError(f"seed {seed} at {fault_run.cluster.now_ns} ns") from error
    return fault_run
