"""Randomized workloads and faults for a gossip cluster, and checks of the outcome."""

from dataclasses import replace
from typing import Any

from tests.unit.protocols.gossip.cluster import MS, Cluster

from comity.checkers import Event, EventType, History, HistoryBuilder, Status, analyse
from comity.protocols.gossip import GossipOptions
from comity.replica import Answered, Outcome, Refused, View

MODELS = (
    "causal-convergence",
    "read-your-writes",
    "monotonic-reads",
    "monotonic-writes",
    "writes-follow-reads",
    "eventual",
)
"""Causal+ consistency (COPS): causal convergence and the session guarantees.

Causal memory (`causal`) is neither weaker nor stronger. A convergent store whose replicas answer locally
cannot provide it when writes conflict, because the losing write is hidden from readers that already read the
winner. Without conflicts it holds too.
"""

SMALL = GossipOptions(
    max_message_bytes=1000,
    max_buffer_bytes=4000,
    max_log_bytes=3000,
    max_unheard_bytes=2000,
    collect_keys=3,
    scan_keys=5,
)
"""Limits small enough for a short run to reach."""


TINY = GossipOptions(
    max_message_bytes=300, max_buffer_bytes=2000, max_log_bytes=300, max_unheard_bytes=500, collect_keys=3
)
"""Limits so small that a short outage requires a full state transfer in many messages."""

PLANS: dict[str, dict[str, Any]] = {
    "calm": {"faults": False},
    "faults": {"sync_ms": 20, "keys": 2},
    "slow disks": {"sync_ms": 100, "pace_ms": 10, "slow": 0, "sessions": 15, "weights": (2, 6, 3, 0)},
    "causes": {
        "slow": 0.4,
        "keys": 2,
        "sessions": 9,
        "weights": (20, 1, 0, 0),
        "length_ms": 500,
        "moves": False,
        "pace_ms": 8,
    },
    "owners": {
        "owners": True,
        "slow": 0.3,
        "keys": 6,
        "sessions": 6,
        "weights": (7, 3, 0, 0),
        "pace_ms": 8,
        "crashes": False,
    },
    "bounds": {"options": SMALL, "nodes": 4, "sync_ms": 20},
    "views": {"options": SMALL, "views": True, "keys": 2, "length_ms": 2200},
    "removals": {
        "mixed": 12,
        "weights": (1, 1, 1, 12),
        "commands": "DEL INCRBY INCRBY",
        "nodes": 4,
        "sessions": 8,
    },
    "absences": {"options": TINY, "keys": 8, "sessions": 10, "weights": (12, 8, 0, 0), "length_ms": 1000},
    "joins": {
        "options": GossipOptions(max_message_bytes=1, round_ns=400_000_000, idle_ns=400_000_000),
        "views": True,
        "keys": 4,
        "sessions": 24,
        "weights": (14, 6, 0, 0),
        "loss": 0.3,
        "sync_ms": 10,
        "length_ms": 1200,
    },
}
"""Named mixes of faults, limits and operations."""


class Violation(AssertionError):
    """A violation of one of the protocol's guarantees."""


class Session:
    """A client that carries its session token from node to node."""

    def __init__(self, name: int) -> None:
        self.process = name
        self.token = b""
        self.busy = False


class FaultRun:
    """One randomized run. `faults` enables loss, crashes and partitions; `views` enables membership
    changes.
    """

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 3,
        options: GossipOptions | None = None,
        faults: bool = True,
        crashes: bool = True,
        views: bool = False,
        owners: bool = False,
        loss: float = 0.1,
        slow: float = 0.1,
        moves: bool = True,
        pace_ms: int = 25,
        sync_ms: int = 3,
        keys: int = 3,
        sessions: int = 5,
        mixed: int = 4,
        weights: tuple[int, int, int, int] = (4, 3, 1, 2),
        commands: str = "DEL DEL INCRBY SET EXPIREAT PERSIST GETDEL",
        length_ms: int = 1500,
    ) -> None:
        mild = 1.0 if faults else 0.0
        self.cluster = Cluster(
            seed,
            nodes,
            options,
            loss=loss * mild,
            double=0.1 * mild,
            slow=slow * mild,
            sync_ms=sync_ms,
            skew_ms=40,
        )
        self.stream = self.cluster.random
        self.owners = owners
        self.views, self.moves, self.pace_ns = views, moves, pace_ms * 1_000_000
        self.faults, self.crashes = faults, crashes
        self.builder = HistoryBuilder()
        self.sessions = [Session(number) for number in range(sessions)]
        self.names = sessions
        self.keys, self.mixed, self.weights = keys, mixed, weights
        self.commands = commands.encode().split()
        self.values = 0
        self.counted = {f"count{key}": [0, 0] for key in range(2)}
        """Counter key -> [acknowledged increments, increments with unknown outcome]."""
        self.refused = self.answered = 0
        self.length_ms = length_ms
        self.gone: int | None = None
        self.forced = False
        """Whether a member was removed before handing off its data, so that writes may be lost."""

    def run(self) -> History:
        """Run the workload with faults, heal the cluster, and return the history including final reads."""
        cluster = self.cluster
        for session in self.sessions:
            self.think(session)
        if self.faults:
            self.next_fault()
        if self.views:
            cluster.after(self.length_ms * 200_000, self.next_view)
        cluster.run(self.length_ms * MS)
        self.length_ms = 0
        cluster.partition()
        cluster.faults = replace(cluster.faults, loss=0.0, slow=0.0)
        for number in cluster.nodes:
            cluster.restart(number)
        cluster.issue_view(cluster.latest)
        cluster.run(6000 * MS)
        self.builder.add(Event("nemesis", EventType.INFO, "quiesce"))
        self.final_reads()
        return self.builder.build()

    # -- clients

    def think(self, session: Session) -> None:
        self.cluster.after(self.stream.below(self.pace_ns), lambda: self.act(session))

    def act(self, session: Session) -> None:
        if not self.length_ms:
            return
        nodes = sorted(self.cluster.nodes)
        number = self.stream.pick(nodes) if self.moves else nodes[session.process % len(nodes)]
        reads, writes, increments, others = self.weights
        kind = self.stream.below(reads + writes + increments + others)
        if kind < reads:
            self.register(session, number, write=False)
        elif kind < reads + writes:
            self.register(session, number, write=True)
        elif kind < reads + writes + increments:
            self.increment(session, number)
        else:
            self.random_command(session, number)

    def register(self, session: Session, number: int, *, write: bool, timeout_ms: int = 400) -> None:
        owned = self.owners and write
        key = f"key{self.sessions.index(session) if owned else self.stream.below(self.keys)}"
        self.values += 1
        value = str(self.values) if write else None
        f, process = ("write" if write else "read"), session.process
        self.builder.add(Event(process, EventType.INVOKE, f, key, value, self.cluster.now_ns))
        words = ["SET", key, str(value)] if write else ["GET", key]

        def answer(outcome: Outcome) -> None:
            ended, result = EventType.INFO, value
            if isinstance(outcome, Answered):
                ended = EventType.OK
                session.token = outcome.token
                self.answered += 1
                if not write:
                    result = text_of(outcome.reply)
            elif isinstance(outcome, Refused) or not write:
                ended = EventType.FAIL
                self.refused += 1
            self.builder.add(Event(process, ended, f, key, result, self.cluster.now_ns))
            if ended is EventType.INFO:
                session.process, session.token, self.names = self.names, b"", self.names + 1
            self.think(session)

        self.cluster.ask(
            number,
            [[word.encode() for word in words]],
            answer,
            writes=write,
            token=session.token,
            timeout_ms=timeout_ms,
        )

    def increment(self, session: Session, number: int) -> None:
        key = self.stream.pick(sorted(self.counted))

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, Answered):
                self.counted[key][0] += 1
                session.token = outcome.token
            elif not isinstance(outcome, Refused):
                self.counted[key][1] += 1
            self.think(session)

        self.cluster.ask(number, [[b"INCR", key.encode()]], answer, writes=True, token=session.token)

    def random_command(self, session: Session, number: int) -> None:
        """Run a random command on keys that are checked only for convergence."""
        key = b"mixed%d" % self.stream.below(self.mixed)
        self.values += 1
        name = self.stream.pick(self.commands)
        arguments = {
            b"INCRBY": [b"%d" % self.stream.between(-9, 9)],
            b"SET": [b"%d" % self.values],
            b"EXPIREAT": [b"4102444800"],
        }
        command = [name, key, *arguments.get(name, [])]

        def answer(outcome: Outcome) -> None:
            self.think(session)

        self.cluster.ask(number, [command], answer, writes=True)

    def final_reads(self) -> None:
        for number in self.cluster.latest.nodes:
            self.names += 1
            session = Session(self.names)
            for key in range(self.keys):
                outcome = self.cluster.do(number, "GET", f"key{key}", writes=False)
                if not isinstance(outcome, Answered):
                    raise Violation(f"node {number} does not answer at the end: {outcome}")
                reply = outcome.reply
                self.builder.add(Event(session.process, EventType.INVOKE, "read", f"key{key}", None))
                self.builder.add(Event(session.process, EventType.OK, "read", f"key{key}", text_of(reply)))

    # -- faults

    def next_fault(self) -> None:
        cluster, stream = self.cluster, self.stream
        if not self.length_ms:
            return
        kind = stream.below(3) if self.crashes else stream.between(1, 2)
        nodes = sorted(cluster.nodes)
        if kind == 0:
            number = stream.pick(nodes)
            cluster.crash(number)
            cluster.after(stream.below(200 * MS), lambda: cluster.restart(number))
        elif kind == 1:
            side = tuple(node for node in nodes if stream.chance(0.5))
            cluster.partition(side, tuple(node for node in nodes if node not in side))
        else:
            cluster.partition()
        cluster.after(stream.below(300_000_000), self.next_fault)

    def next_view(self) -> None:
        """Remove a member, after handoff or by force, or add a former or new member."""
        if not self.length_ms:
            return
        cluster, view = self.cluster, self.cluster.latest
        wait_ms = self.stream.between(100, 400)
        if view.outgoing:
            done = all(
                node.alive and node.core.settled == view.epoch
                for number, node in cluster.nodes.items()
                if number in view.nodes
            )
            if done or self.stream.chance(0.1):
                self.forced = self.forced or not done
                cluster.issue_view(View(view.epoch + 1, view.nodes), but=view.outgoing if not done else ())
            wait_ms = 50
        elif self.gone is None:
            self.gone = leaver = self.stream.pick(list(view.nodes))
            left = tuple(node for node in view.nodes if node != leaver)
            cluster.issue_view(View(view.epoch + 1, left, (), (leaver,)))
        else:
            back = self.gone
            if self.stream.chance(0.5):
                back = max(cluster.nodes) + 1
                cluster.add(back)
            self.gone = None
            cluster.issue_view(View(view.epoch + 1, (*view.nodes, back)))
        cluster.after(wait_ms * 1_000_000, self.next_view)

    # -- checks

    def verify(self, models: tuple[str, ...] = MODELS) -> Cluster:
        """Run the workload and raise `Violation` if a guarantee is broken."""
        history = self.run()
        if self.owners:
            models = ("causal", *models)
        if self.forced:
            models = ("eventual",)
        analysis = analyse(history, "register", models=models)
        bad = [name for name, status in analysis.models.items() if status is not Status.VALID]
        if bad:
            raise Violation(f"{bad}: {analysis.explanation}")
        self.converged()
        self.counters()
        return self.cluster

    def converged(self) -> None:
        """Check that all members hold the same data and have no pending work or tombstones."""
        members = self.cluster.latest.nodes
        digests = [self.cluster.digest(number) for number in members]
        if any(digest != digests[0] for digest in digests):
            raise Violation(f"digests differ: {digests}")
        for number in members:
            core = self.cluster[number]
            if (
                not core.membership.ready
                or core.states.tombstones
                or core.buffer.count
                or core.is_staging
                or core.requests.waiting_for_session
            ):
                raise Violation(f"node {number} is not done: {dict(core.status())}")
            if core.settled != self.cluster.latest.epoch:
                raise Violation(f"node {number} has not settled")
            if core.report.dropped.keys() - {"of an older view", "not of this view", FENCED}:
                raise Violation(f"node {number} dropped {core.report.dropped}")

    def counters(self) -> None:
        """Check that no acknowledged increment is lost or counted twice, unless a node was removed
        by force.
        """
        if self.forced:
            return
        digest = self.cluster.digest(self.cluster.latest.nodes[0])
        for key, (sure, maybe) in self.counted.items():
            total = int(digest.get(key.encode(), b"0"))
            if not sure <= total <= sure + maybe:
                raise Violation(f"{key} is {total}: {sure} increments acknowledged, {maybe} unknown")


FENCED = "out of a view and has not started over"


def text_of(reply: bytes) -> str | None:
    """Decode a RESP2 bulk string reply."""
    return None if reply == b"$-1\r\n" else reply.split(b"\r\n")[1].decode()
