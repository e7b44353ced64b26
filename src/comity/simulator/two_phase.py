"""Simulation of one transaction whose coordinator crashes, comparing two variants of two-phase commit.

Node 1 coordinates. Each other node models a participant that never crashes, like a replicated group. Other
clients read the same keys soon afterwards. With the classic protocol (`two_phase.classic`) they may block
until the coordinator restarts; with `CommitProtocol` the participants resolve the transaction themselves.
"""

import statistics
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec

from comity.checkers import History
from comity.protocols.two_phase import CommitProtocol, Name, Request, Step, classic
from comity.replica import SeededRng
from comity.simulator.diagrams.recording import Frame, LeaderSpan, RecordedOperation, Recording
from comity.simulator.errors import Violation
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.settings import Case, Settings
from comity.simulator.simulation import Result
from comity.store.state.txn_table import PreparedTxn, TxnTable
from comity.units import MILLISECOND_NS

CLASSIC, COMITY = "two-phase-classic", "two-phase"
NODES = 4
BEGINS_MS = 20
"""When the transaction starts."""
LINK_MS = (15, 25)
"""Range of message latencies, long enough to be visible in a diagram."""
WRITE_MS = (5, 15)
"""Range of durations of a durable write by the coordinator."""
CRASH_WINDOW_MS = 80
"""The coordinator crashes at a random time within this period after the transaction starts."""
DOWNTIME_MS = 1000
"""How long the coordinator stays down."""
READS_AT_MS = 120
"""When the other clients try to read the keys."""
PARTICIPANT_TIMEOUT_MS = 300
"""How long a prepared participant waits for the decision before querying for it."""
ENDS_MS = 1400
"""When the simulation ends."""

TITLES = {
    CLASSIC: "Classic two-phase commit: a coordinator crash blocks the participants",
    COMITY: "comity's two-phase commit: participants finish without the coordinator",
}
LOCK_COLOUR_INDEX = 3
"""The index of the colour for locks, passed as the term of a `LeaderSpan`."""
COLOURS = {"prepare": "#1c7ed6", "vote": "#2f9e44", "outcome": "#e8590c", "question": "#c2255c"}


class TxnOutcome(msgspec.Struct, frozen=True):
    """The outcome of one simulated transaction."""

    seed: int
    committed: bool | None
    """Whether the transaction committed; False also if no participant decided. None if the participants
    disagree, which is a bug.
    """
    waited_ms: float
    """The longest time that another client waited for a locked key."""

    @property
    def blocked(self) -> bool:
        """Whether a client waited for over half of the coordinator's downtime, and so presumably for its
        restart.
        """
        return self.waited_ms > DOWNTIME_MS / 2


class _Scenario:
    """The environment shared by both protocols: network, a crashing coordinator, locks and clients."""

    def __init__(self, protocol: str, seed: int) -> None:
        self.protocol, self.seed = protocol, seed
        self.world = EventLoop()
        self.stream = SeededRng(seed, "commitment")
        self.frames: list[Frame] = []
        self.events: list[tuple[int, int, str]] = [(0, node, "boot") for node in range(1, NODES + 1)]
        self.locks: list[LeaderSpan] = []
        """The periods in which a key is locked, stored as leader spans so that diagrams draw them."""
        self.transaction = RecordedOperation(1, 1, "transfer money", BEGINS_MS * MILLISECOND_NS)
        self.other_reads = [
            RecordedOperation(node, node, f"read key {node}", READS_AT_MS * MILLISECOND_NS)
            for node in range(2, NODES + 1)
        ]
        self.incarnation = 0
        """The coordinator's crash count. Writes begun before a crash never complete."""
        self.coordinator_up = True

    def run(self) -> None:
        """Schedule the transaction, the crash and the reads, and run to the end."""
        world = self.world
        world.at(BEGINS_MS * MILLISECOND_NS, self.begin)
        crashes_ms = BEGINS_MS + 1 + self.stream.unit() * CRASH_WINDOW_MS
        world.at(int(crashes_ms * MILLISECOND_NS), self._crash)
        world.at(int((crashes_ms + DOWNTIME_MS) * MILLISECOND_NS), self._restart)
        for asked in self.other_reads:
            world.at(asked.start_ns, self._serve_read, asked)
        world.run_until(ENDS_MS * MILLISECOND_NS)

    def _crash(self) -> None:
        self.coordinator_up, self.incarnation = False, self.incarnation + 1
        self.events.append((self.world.now_ns, 1, "crash"))
        if self.transaction.end_ns < 0:
            self.transaction.end_ns, self.transaction.outcome = self.world.now_ns, "info"

    def _restart(self) -> None:
        self.coordinator_up = True
        self.events.append((self.world.now_ns, 1, "boot"))
        self.on_restart()

    def _serve_read(self, asked: RecordedOperation) -> None:
        """Answer a client's read, polling until its key is unlocked."""
        if self.is_locked(asked.node):
            self.world.after(MILLISECOND_NS, self._serve_read, asked)
            return
        asked.end_ns = self.world.now_ns + MILLISECOND_NS // 2
        asked.outcome = "ok"

    def send(self, source: int, target: int, kind: str, words: str, on_arrival: Callable[[], None]) -> None:
        """Send a message, and call `on_arrival` when it arrives, unless its target is down."""
        now_ns = self.world.now_ns
        arrival_ns = now_ns + self._random_ns(*LINK_MS)
        self.frames.append(Frame(source, target, now_ns, arrival_ns, kind, words))

        def arrive() -> None:
            if target != 1 or self.coordinator_up:
                on_arrival()

        self.world.at(arrival_ns, arrive)

    def write(self, then: Callable[[], None]) -> None:
        """Simulate a durable write by the coordinator, and call `then` unless it crashes first."""
        incarnation = self.incarnation

        def written() -> None:
            if self.incarnation == incarnation:
                then()

        self.world.after(self._random_ns(*WRITE_MS), written)

    def _random_ns(self, least_ms: float, most_ms: float) -> int:
        return int((least_ms + (most_ms - least_ms) * self.stream.unit()) * MILLISECOND_NS)

    def answer(self, committed: bool) -> None:
        """Reply to the transaction's client, if it is still waiting and the coordinator is up."""
        if self.transaction.end_ns < 0 and self.coordinator_up:
            self.transaction.end_ns = self.world.now_ns
            self.transaction.outcome, self.transaction.answer = "ok", "committed" if committed else "aborted"

    def lock(self, node: int) -> None:
        """Lock the key of participant `node`."""
        self.locks.append(LeaderSpan(node, LOCK_COLOUR_INDEX, self.world.now_ns, -1, "key locked"))

    def unlock(self, node: int) -> None:
        for lock in self.locks:
            if lock.node == node and lock.end_ns < 0:
                lock.end_ns = self.world.now_ns

    def is_locked(self, node: int) -> bool:
        return any(lock.node == node and lock.end_ns < 0 for lock in self.locks)

    # -- hooks for each protocol

    def begin(self) -> None:
        """Start the transaction."""

    def on_restart(self) -> None:
        """Recover the coordinator after its restart."""

    def outcomes(self) -> Iterable[bool | None]:
        """Return each participant's decision: True for commit, False for abort, None for undecided."""
        return ()


class _ClassicScenario(_Scenario):
    def __init__(self, protocol: str, seed: int) -> None:
        super().__init__(protocol, seed)
        self.coordinator = classic.Coordinator(range(2, NODES + 1))
        self.participants = {node: classic.Participant(node) for node in range(2, NODES + 1)}

    def begin(self) -> None:
        self._send_all(1, self.coordinator.ask())

    def on_restart(self) -> None:
        before = self.coordinator
        self.coordinator = classic.Coordinator(before.participants, before.committed)
        self._send_all(1, self.coordinator.on_restart())

    def outcomes(self) -> Iterable[bool | None]:
        return [participant.committed for participant in self.participants.values()]

    def _send_all(self, source: int, messages: Iterable[tuple[int, classic.Message]]) -> None:
        for target, message in messages:
            match message:
                case classic.Prepare(participants):
                    self._send_prepare(target, participants)
                case classic.Vote(yes):
                    words = "yes" if yes else "no"
                    self.send(source, 1, "vote", words, partial(self._on_vote, source, yes))
                case classic.Outcome(committed):
                    words = "committed" if committed else "aborted"

                    def on_outcome(node: int = target, committed: bool = committed) -> None:
                        self.participants[node].on_outcome(committed)
                        self.unlock(node)

                    self.send(source, target, "outcome", words, on_outcome)
                case classic.Inquiry():

                    def asked(node: int = target) -> None:
                        heard: Any = self.coordinator if node == 1 else self.participants[node]
                        self._send_all(node, [(source, answer) for answer in heard.on_inquiry()])

                    self.send(source, target, "question", "query outcome", asked)

    def _send_prepare(self, node: int, participants: tuple[int, ...]) -> None:
        def asked() -> None:
            participant = self.participants[node]
            vote = participant.prepare(participants)
            if participant.locked:
                self.lock(node)
                self.world.after(PARTICIPANT_TIMEOUT_MS * MILLISECOND_NS, self._on_timeout, node)
            self._send_all(node, [(1, vote)])

        self.send(1, node, "prepare", "prepare", asked)

    def _on_vote(self, node: int, yes: bool) -> None:
        committed = self.coordinator.on_vote(node, yes)
        if committed is None:
            return

        def written() -> None:
            self._send_all(1, self.coordinator.decided(committed))
            self.answer(committed)

        self.write(written)

    def _on_timeout(self, node: int) -> None:
        participant = self.participants[node]
        if participant.locked:
            self._send_all(node, [(other, classic.Inquiry()) for other in (1, *participant.others)])
            self.world.after(PARTICIPANT_TIMEOUT_MS * MILLISECOND_NS, self._on_timeout, node)


class _ComityScenario(_Scenario):
    def __init__(self, protocol: str, seed: int) -> None:
        super().__init__(protocol, seed)
        self.cores = {node: CommitProtocol(node, 1) for node in range(1, NODES + 1)}
        """Each node coordinates its own transactions, and resolves abandoned ones."""
        self.txn_tables = {node: TxnTable() for node in range(2, NODES + 1)}
        self.decisions: dict[int, bool] = {}

    def begin(self) -> None:
        self.cores[1].begin(range(2, NODES + 1))
        self._drain(1)

    def on_restart(self) -> None:
        self.cores[1] = CommitProtocol(1, 2)  # The coordinator keeps no durable state.

    def outcomes(self) -> Iterable[bool | None]:
        return [self.decisions.get(node) for node in self.txn_tables]

    def _drain(self, node: int) -> None:
        """Send the pending requests of a node's core, and pass the coordinator's decision to the client."""
        core = self.cores[node]
        while core.requests or core.decided:
            decided, core.decided = core.decided, []
            for each in decided:
                if node == 1:
                    self.answer(each.committed)
            requests, core.requests = core.requests, []
            for request in requests:
                self._send_request(node, request)

    def _send_request(self, source: int, request: Request) -> None:
        node, name, step = request.participant, request.name, request.step
        kind, words = {
            Step.PREPARE: ("prepare", "prepare"),
            Step.ASK: ("question", "query vote"),
            Step.DECIDE: ("outcome", "committed" if request.committed else "aborted"),
            Step.FORGET: ("outcome", "forget outcome"),
        }[step]

        def asked() -> None:
            yes = self._apply(node, request)
            if step in (Step.PREPARE, Step.ASK):
                words = "yes" if yes else "no"
                self.send(node, source, "vote", words, lambda: self._on_vote(source, node, name, yes))
            else:
                self.cores[source].on_ack(self.world.now_ns, name, node, step)
                self._drain(source)

        if node == source:
            asked()
        else:
            self.send(source, node, kind, words, asked)

    def _apply(self, node: int, request: Request) -> bool:
        """Apply a protocol step at a participant, and return its vote."""
        ledger, name, now_ms = self.txn_tables[node], request.name, self.world.now_ns // MILLISECOND_NS
        participants = list(self.txn_tables)
        if request.step is Step.PREPARE and name not in ledger.votes and not ledger.rejects(name):
            ledger.prepare(name, PreparedTxn(participants, [], [b"%d" % node], [], now_ms, 0))
            self.lock(node)
            self.world.after(PARTICIPANT_TIMEOUT_MS * MILLISECOND_NS, self._on_timeout, node, name)
        elif request.step is Step.ASK and name not in ledger.votes:
            ledger.record_outcome(name, False, participants, now_ms)
        elif request.step is Step.DECIDE:
            if (
                ledger.record_outcome(name, request.committed, participants, now_ms) is not None
                or not request.committed
            ):
                self.decisions[node] = request.committed
            self.unlock(node)
        return name in ledger.votes

    def _on_vote(self, source: int, node: int, name: Name, yes: bool) -> None:
        self.cores[source].on_vote(name, node, yes=yes)
        self._drain(source)

    def _on_timeout(self, node: int, name: Name) -> None:
        vote = self.txn_tables[node].votes.get(name)
        if vote is not None:
            self.cores[node].resolve(name, vote.participants)
            self._drain(node)


SCENARIO_BY_PROTOCOL: dict[str, type[_Scenario]] = {CLASSIC: _ClassicScenario, COMITY: _ComityScenario}


def _outcome_of(play: _Scenario) -> TxnOutcome:
    outcomes = {outcome for outcome in play.outcomes() if outcome is not None} or {False}
    waits = [
        (asked.end_ns if asked.end_ns >= 0 else play.world.now_ns) - asked.start_ns
        for asked in play.other_reads
    ]
    return TxnOutcome(play.seed, outcomes.pop() if len(outcomes) == 1 else None, max(waits) / MILLISECOND_NS)


def run(protocol: str, seeds: Iterable[int]) -> list[TxnOutcome]:
    """Simulate one transaction per seed. The seed determines when the coordinator crashes."""
    found = []
    for seed in seeds:
        play = SCENARIO_BY_PROTOCOL[protocol](protocol, seed)
        play.run()
        found.append(_outcome_of(play))
    return found


def record(protocol: str, seed: int) -> Recording:
    """Simulate one transaction, and return a recording for a diagram."""
    play = SCENARIO_BY_PROTOCOL[protocol](protocol, seed)
    play.run()
    outcome, end_ns = _outcome_of(play), play.world.now_ns
    differs = Violation(
        kind="atomicity", detail="some participants committed and others did not", time_ms=ENDS_MS
    )
    result = Result(
        seed=seed,
        violation=differs if outcome.committed is None else None,
        trace_hash=play.world.trace_hash(),
        simulated_ms=ENDS_MS,
        events=play.world.event_count,
        operations={"ok": sum(asked.outcome == "ok" for asked in (play.transaction, *play.other_reads))},
        faults={"crash": 1},
        elections=0,
        entries=0,
        messages=len(play.frames),
        restarts=1,
        refused_logs=0,
    )
    return Recording(
        case=Case(seed=seed, protocol=protocol, nodes=NODES, duration_ms=ENDS_MS, settings=Settings()),
        result=result,
        frames=play.frames,
        leader_spans=play.locks,
        isolations=[],
        operations=[play.transaction, *play.other_reads],
        events=play.events,
        end_ns=end_ns,
        history=History((), (), 0),
        levels={},
        colours=COLOURS,
    )


def summary(protocol: str, found: list[TxnOutcome]) -> dict[str, Any]:
    """Aggregate the outcomes of many transactions as JSON-compatible data."""
    blocked = [each for each in found if each.blocked]
    return {
        "protocol": protocol,
        "transactions": len(found),
        "committed": sum(each.committed is True for each in found),
        "aborted": sum(each.committed is False for each in found),
        "torn": [each.seed for each in found if each.committed is None],
        "blocked": len(blocked),
        "first_blocked": blocked[0].seed if blocked else None,
        "median_wait_ms": statistics.median(each.waited_ms for each in found) if found else 0.0,
        "longest_wait_ms": max((each.waited_ms for each in found), default=0.0),
    }
