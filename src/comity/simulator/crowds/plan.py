"""Plans the crowd part of a seed.

Most shortcuts begin only when many commands meet in one node, and can go wrong only if a fault strikes just
then. A case is therefore a series of *rushes*, in which every client sends a command as soon as its last one
is answered. A fault strikes in the midst of each, and smaller rushes follow while that fault lasts.
"""

from __future__ import annotations

from itertools import cycle, islice, product
from typing import NamedTuple

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.crowds.client import FORBIDDEN
from comity.simulator.faults.hung_disk import HUNG_DISK
from comity.simulator.faults.injector import random_fault
from comity.simulator.faults.storage_swarm import settings_for_faults
from comity.simulator.settings import Case, Client, Crowd, Fault, Operation, Settings
from comity.simulator.sim_profiles import NAME
from comity.units import MILLISECOND_NS


class Layout(NamedTuple):
    """The shape of a cluster and of its keyspace."""

    voters: int
    gateways: int
    shards: int
    replicas: int


class Subject(NamedTuple):
    """The keys of a rush, and the operation kinds that read and write them."""

    keys: tuple[str, ...]
    read: str
    writes: tuple[str, ...]


LAYOUTS = (
    Layout(voters=3, gateways=1, shards=3, replicas=3),
    Layout(voters=5, gateways=0, shards=3, replicas=5),
    Layout(voters=3, gateways=1, shards=1, replicas=3),
    Layout(voters=5, gateways=1, shards=2, replicas=5),
    Layout(voters=3, gateways=1, shards=2, replicas=3),
    Layout(voters=5, gateways=0, shards=3, replicas=3),
    Layout(voters=5, gateways=0, shards=1, replicas=5),
)
"""Seeds take these in turn, so that a short campaign has each."""
CLIENTS, KEYS = 20, 8
CLIENT_KEYS, STORED_KEYS = f"{NAME}:live.", f"{NAME}:stored."
"""The prefixes of the keys that clients use, and of those that they leave alone."""
_TEXTS, _COUNTERS = (tuple(f"{name}{number}" for number in range(KEYS)) for name in ("text", "counter"))
SUBJECTS = (
    Subject(_TEXTS, "get", ("append",)),
    Subject(_TEXTS, "get", ("append", "getset")),
    Subject(_TEXTS, "get", ("append", "append", "set")),
    Subject(_COUNTERS, "get", ("incr",)),
    Subject(_COUNTERS, "get", ("incr", "once")),
    Subject(("queue",), "popped", ("pushed",)),
)
"""Replies or later reads show if one of these writes was lost or repeated."""

EPISODE_MS = 2_000
"""A case has one rush with a fault for this much of the planned duration. Most take less."""
RUSH_COMMANDS = 4
"""The number of commands that each client sends in a rush."""
ECHOES, ECHO_CLIENTS = 2, 21
"""The number of rushes during a long fault. Each has clients of its own, because the earlier ones may still
be waiting, and each of those sends one command.
"""
MIGRATION_SHARE = 0.2
_ANY_KIND = (
    *("split", "isolate-leader", "one-way", "freeze-links", "slow-link", "reset-links", "scatter-leaders"),
    *("crash", "crash-leader", "crash-in-turn", "crash-all", "restart", "pause"),
    *("slow-disk", "full-disk", HUNG_DISK),
)
FAULT_KINDS = (("split",), ("reset-links", "reset-links", "crash-leader"), _ANY_KIND, _ANY_KIND)
"""The rushes of a case each draw from one of these, so that most cases depose leaders and lose replies."""
SHORT_FAULTS_MS, LONG_FAULTS_MS = (30, 150), (*(700,) * 7, 1_800)
"""A long fault outlasts an election, and the longest makes a proxy give up a silent replica."""
QUICK_ELECTIONS = {"election_ns": 200 * MILLISECOND_NS, "election_max_ns": 400 * MILLISECOND_NS}
THRESHOLDS = {
    "node.groups.log.waves.MIN_WAVE_COMMANDS": 4,
    "node.groups.log.gathering.MIN_BUSY_COMMANDS": 2,
    "node.groups.log.confirmations.MIN_HOLDING_READS": 2,
    "node.groups.relay_queues.MIN_BUSY_COMMANDS": 1,
    "node.groups.relay_queues.MIN_BATCHED_GROUPS": 1,
    "node.groups.relay_queues.BATCHING_PAUSE_NS": 1,
    "node.groups.relay_pool.MAX_SHARED_COMMANDS": 3,
    "store.bulk.loading.SMALL_GROUP_DIVISOR": 1 << 30,
    "store.machine.migration_cursor.MAX_STEP_BYTES": 300,
    "NodeLimits.batch_ahead_commands": 256,
    "NodeLimits.apply_later_bytes": 4 << 10,
    "StoreLimits.cache_bytes": 3000,
}
"""The value that most seeds give to each threshold, named as in `rounds.thresholds`."""


def crowd_case(seed: int, protocol: str = "raft", duration_ms: int = 8_000) -> Case:
    """Return the crowd part of a seed."""
    stream, layout = SeededRng(seed, "crowd"), LAYOUTS[seed % len(LAYOUTS)]
    planner = _Planner(stream, layout)
    for kinds in islice(cycle(stream.shuffled(list(FAULT_KINDS))), max(1, duration_ms // EPISODE_MS)):
        planner.add_episode(stream.pick(kinds))
    settings = _settings(stream, protocol, layout)
    return Case(
        seed=seed,
        protocol="raft-keyspace" if protocol == "raft" else protocol,
        nodes=layout.voters + layout.gateways,
        duration_ms=planner.now_ms,
        settings=settings_for_faults(settings, [fault.kind for fault in planner.faults]),
        faults=tuple(planner.faults),
        clients=planner.clients,
        operations=tuple(sorted(planner.operations, key=lambda operation: operation.at_ms)),
        crowd=Crowd(shards=layout.shards, stored_keys=stream.pick((20, 60))),
    )


def _settings(stream: SeededRng, protocol: str, layout: Layout) -> Settings:
    return Settings(
        replicas=layout.replicas,
        gateways=tuple(layout.voters + 1 + number for number in range(layout.gateways)),
        latencies_us=_latencies_us(stream, layout),
        jitter_us=stream.pick((50, 200, 1000)),
        loss=stream.pick((0.0, 0.0, 0.01)),
        duplicate=stream.pick((0.0, 0.0, 0.02)),
        reorder=stream.pick((0.0, 0.0, 0.05)),
        loop_us=stream.pick(((20, 200), (20, 1500))),
        collect_us=stream.pick((0, 100, 500)),
        fast_path=stream.pick((0.0, 0.9, 1.0, 1.0)),
        options={**QUICK_ELECTIONS, "eager_commit": stream.chance(0.3)} if protocol == "raft" else {},
        bounds={"request_deadline_ns": stream.pick((500, 2_500, 2_500)) * MILLISECOND_NS},
        thresholds={name: value for name, value in THRESHOLDS.items() if stream.chance(0.7)},
        remembered=stream.pick((0, 0, 0, 2)),
        listeners=False,
    )


def _latencies_us(stream: SeededRng, layout: Layout) -> tuple[tuple[int, ...], ...]:
    """Often make some links between voters long. A client then learns of a write before a replica."""
    nodes, choices = (
        range(layout.voters + layout.gateways),
        stream.pick(((300,), (100, 3_000), (100, 3_000, 5_000), (2_000,))),
    )
    return tuple(
        tuple(stream.pick(choices) if max(source, target) < layout.voters else 100 for target in nodes)
        for source in nodes
    )


class _Planner:
    """Collects the clients, operations and faults of one case."""

    def __init__(self, stream: SeededRng, layout: Layout) -> None:
        self._stream, self._voters, self._nodes = stream, layout.voters, layout.voters + layout.gateways
        restricted_share = stream.pick((0.0, 0.0, 0.3))
        self.clients = tuple(
            self._client(number, restricted_share) for number in range(CLIENTS + ECHOES * ECHO_CLIENTS)
        )
        self.operations: list[Operation] = []
        self.faults: list[Fault] = []
        self.now_ms = 0

    def _client(self, number: int, restricted_share: float) -> Client:
        stream = self._stream
        has_session = stream.chance(0.15)
        return Client(
            number=number,
            node=self._nodes,
            level="session" if has_session else "linearizable",
            moves=stream.pick((0.0, 0.3)) if has_session else 0.0,
            protocol=3 if stream.chance(0.15) else 2,
            user="app" if stream.chance(restricted_share) else "",
        )

    def add_episode(self, kind: str) -> None:
        """Add a rush at some nodes, with a fault and sometimes a migration, and the rushes that follow."""
        stream, subject, gap_ms = self._stream, self._stream.pick(SUBJECTS), 0
        faults, places = self._faults_and_places(kind)
        if stream.chance(0.9):  # One node leads all new shards at first.
            self.faults.append(random_fault(stream, "scatter-leaders", self._voters, self.now_ms))
            self.now_ms += 40
        if stream.chance(MIGRATION_SHARE):
            self.faults.append(random_fault(stream, "reshape", self._nodes, self.now_ms))
            gap_ms = stream.pick((5, 10, 20))  # The rush has to last until the cutover.
        times_ms = [self.now_ms + number * gap_ms for number in range(RUSH_COMMANDS)]
        self._add_rush(self.clients[:CLIENTS], subject, places, times_ms)
        at_ms = self.now_ms + gap_ms * stream.below(2 * RUSH_COMMANDS) + stream.between(5, 80) / 10
        self.faults += [replace(fault, at_ms=at_ms) for fault in faults]
        end_ms = int(at_ms) + faults[0].duration_ms
        for number in range(ECHOES if faults[0].duration_ms in LONG_FAULTS_MS else 0):
            clients = self.clients[CLIENTS + number * ECHO_CLIENTS :][:ECHO_CLIENTS]
            self._add_rush(clients, subject, places, [end_ms - (ECHOES - number) * stream.between(80, 130)])
        self.now_ms = end_ms + stream.between(80, 200)

    def _faults_and_places(self, kind: str) -> tuple[list[Fault], list[int]]:
        """Return faults that strike together, and the nodes to which the clients are connected then."""
        stream = self._stream
        fault = random_fault(stream, kind, self._voters, 0)
        order = stream.shuffled(list(range(1, self._nodes + 1)))
        if fault.kind == "split":  # Both sides have clients, and time to disagree.
            side = sorted([node for node in order if node <= self._voters][: self._voters // 2])
            fault = replace(fault, nodes=tuple(side), duration_ms=stream.pick(LONG_FAULTS_MS))
            if self._nodes > self._voters:  # The gateway still reaches both.
                others = [node for node in range(1, self._voters + 1) if node not in side]
                cuts = [replace(fault, kind="freeze-links", nodes=pair) for pair in product(side, others)]
                return cuts, [*side, self._nodes, self._nodes]
            return [fault], [*side, order[-1]]
        # The last node is the gateway, if there is one.
        places = stream.pick(
            ([self._nodes], [self._nodes], [self._nodes], [self._nodes, order[0]], order[:3])
        )
        if fault.kind == "reset-links":
            return [replace(fault, nodes=(places[0],), duration_ms=stream.pick(SHORT_FAULTS_MS))], places
        if len(fault.nodes) == 2:  # The link leads to clients.
            fault = replace(fault, nodes=(next(node for node in order if node != places[0]), places[0]))
        lasts_ms = stream.pick(LONG_FAULTS_MS if stream.chance(0.2) else SHORT_FAULTS_MS)
        return [replace(fault, duration_ms=lasts_ms)], places

    def _add_rush(
        self, clients: tuple[Client, ...], subject: Subject, places: list[int], times_ms: list[int]
    ) -> None:
        """Give each client one operation for each of the times. It waits for the previous one's reply."""
        stream = self._stream
        read_share, pipelined_share = stream.pick((0.3, 0.5, 0.7)), stream.pick((0.0, 0.0, 0.2))
        for client in clients:
            key, delay_ms = stream.pick(subject.keys), stream.below(5) / 10
            for at_ms in times_ms:
                is_read = stream.chance(read_share)
                kind, full_key = self._kind_and_key(client, subject, key, is_read)
                operation = Operation(
                    at_ms=at_ms + delay_ms,
                    client=client.number,
                    kind=kind,
                    key=full_key,
                    value=f"{len(self.operations)},",
                    pipelined=stream.chance(pipelined_share) and not client.user,  # AUTH may fail.
                    node=places[client.number % len(places)],
                )
                self.operations.append(operation)
                if is_read:  # A read is most likely to be stale just after a write, so a write keeps the key.
                    key = stream.pick(subject.keys)

    def _kind_and_key(self, client: Client, subject: Subject, key: str, is_read: bool) -> tuple[str, str]:
        if client.user and self._stream.chance(0.1):
            return FORBIDDEN, f"{STORED_KEYS}{self._stream.below(KEYS)}"
        if client.level == "session":
            return "see" if is_read else "count", f"{CLIENT_KEYS}own{client.number}"
        return subject.read if is_read else self._stream.pick(subject.writes), CLIENT_KEYS + key
