"""Plans the generated part of a seed: its features, thresholds, keyspaces, rounds and faults."""

from __future__ import annotations

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.faults.injector import KINDS, plan_settings_and_faults
from comity.simulator.faults.mixed_versions import UPGRADE_FAULTS
from comity.simulator.generated.generator import Features, Generator, setup
from comity.simulator.generated.steps import Step, SwitchProtocol, command
from comity.simulator.rounds.thresholds import WORK_BUDGETS, draw_thresholds
from comity.simulator.settings import Case, Fault, Round, Session, Settings

PROTOCOLS = ("raft", "chain", "primary-backup")
"""The profiles that run the generated workload."""
NODES = 3
ROUND_MS = 500
"""A round's share of the case's time, in which faults are planned. The round itself takes what it needs."""
MAX_FAULTS = 3
"""The most faults in eight seconds. A round with a fault costs as much as ten others."""
MAX_FAULT_MS = 1500
FAULT_KINDS = frozenset({*KINDS, *UPGRADE_FAULTS}) - {"rot", "remove", "replace"}
"""The faults after which every node is a healthy replica again, so that a round can end."""


def generated_case(
    seed: int, protocol: str = "raft", duration_ms: int = 8_000, mixed: bool | None = False
) -> Case:
    """Return the generated part of a seed.

    A tenth of the cases include a rolling upgrade. If `mixed` is true all do, and if it is None, none.
    """
    count = max(1, duration_ms // ROUND_MS)
    stream = SeededRng(seed, "generated workload")
    settings, faults = _environment(SeededRng(seed, "generated faults"), count * ROUND_MS)
    thresholds = draw_thresholds(SeededRng(seed, "generated thresholds"))
    keyspaces, prefixes = _keyspaces(stream, protocol)
    features = replace(Features.draw(stream, prefixes), block_ms=stream.pick((0, 0, 2, 20)), maxmemory=False)
    if prefixes != ("",):
        features = replace(features, swaps=False)  # Database 0 cannot be swapped while it has keyspaces.
    if (stream.chance(0.1) or mixed) and mixed is not None:
        settings = replace(settings, earlier=tuple(range(1, NODES + 1)))
        faults = (*faults[:1], *_upgrade(stream, count))
        thresholds = {name: value for name, value in thresholds.items() if name not in WORK_BUDGETS}
        features = replace(features, listings=False)  # Format 10 validates a script's listings.
    if protocol != "raft":
        keyspaces += [_alter(f":db{number}", protocol) for number in range(1, features.databases)]
    rounds = _rounds(stream, features, count, [*keyspaces, *setup(features)])
    return Case(
        seed=seed,
        protocol=protocol,
        nodes=NODES,
        duration_ms=count * ROUND_MS,
        settings=replace(settings, thresholds=thresholds),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
        rounds=rounds,
    )


def with_suitable_faults(case: Case) -> Case:
    """Return a case of rounds without the faults from which a node does not recover."""
    faults = tuple(fault for fault in case.faults if fault.kind in FAULT_KINDS)
    return replace(case, faults=faults, settings=replace(case.settings, misdirect=0.0))


def _environment(stream: SeededRng, duration_ms: int) -> tuple[Settings, tuple[Fault, ...]]:
    settings, faults = plan_settings_and_faults(stream, NODES, duration_ms)
    suitable = stream.shuffled([fault for fault in faults if fault.kind in FAULT_KINDS])
    fast_path = stream.pick((0.0, 0.9, 1.0))
    settings = replace(
        settings,
        groups=1,
        misdirect=0.0,
        loss=min(settings.loss, 0.01),
        listeners=False,
        fast_path=fast_path,
        options={"eager_commit": False} if fast_path and stream.chance(0.7) else {},
        bounds={"request_deadline_ns": stream.pick((500_000_000, 2_500_000_000))},
    )
    chosen = suitable[: stream.between(0, MAX_FAULTS * duration_ms // 8000)]
    return settings, tuple(replace(each, duration_ms=min(each.duration_ms, MAX_FAULT_MS)) for each in chosen)


def _upgrade(stream: SeededRng, rounds: int) -> list[Fault]:
    """Return the restarts of a rolling upgrade and its finalization, each in a round of its own."""
    first = stream.between(1, max(1, rounds - NODES - 2))
    steps = [*(("upgrade", node) for node in range(1, NODES + 1)), ("finalize", 1)]
    return [
        Fault(at_ms=(first + at) * ROUND_MS + stream.below(ROUND_MS), kind=kind, nodes=(node,))
        for at, (kind, node) in enumerate(steps)
    ]


def _alter(name: str, protocol: str, *options: object) -> Step:
    return command("KEYSPACE", "ALTER", name, "REPLICATION", protocol, *options)


def _keyspaces(stream: SeededRng, protocol: str) -> tuple[list[Step], tuple[str, ...]]:
    """Return the commands that lay out database 0, and the prefixes of keys that suit the layout."""
    replicas = ("REPLICAS", stream.pick((NODES, NODES, NODES - 1)))
    layout = stream.pick(("one group", "one group", "shards", "keyspace", "keyspace"))
    if layout == "keyspace" or protocol != "raft":  # The keyspace `default` always uses Raft.
        shards = ("SHARDS", 2 if layout == "shards" else stream.pick((1, 1, 2)))
        create = command("KEYSPACE", "CREATE", "t", "REPLICATION", protocol, *replicas, *shards)
        return [create], ("", "t:") if layout == "keyspace" else ("t:",)
    return [_alter("default", protocol, *replicas, "SHARDS", 2)] if layout == "shards" else [], ("",)


def _rounds(stream: SeededRng, features: Features, count: int, first_setup: list[Step]) -> tuple[Round, ...]:
    generators = [Generator(stream, features, f"client{number}") for number in range(stream.between(2, 5))]
    # Only the clients of one node share its batches, and only those of different nodes conflict.
    nodes = stream.shuffled(list(range(1, NODES + 1)))[: stream.pick((1, 2, NODES, NODES))]
    limits_memory, is_full = stream.chance(0.2), False
    rounds = []
    for number in range(count):
        steps = [] if number else first_setup
        if limits_memory and number and stream.chance(0.6 if is_full else 0.3):
            is_full = not is_full
            names = ["maxmemory", *["t:maxmemory"] * any("CREATE" in repr(step) for step in first_setup)]
            steps = [command("CONFIG", "SET", *(word for name in names for word in (name, int(is_full))))]
        sessions = []
        for generator in generators:
            start: list[Step] = [SwitchProtocol(3)] if features.resp3 and stream.chance(0.4) else []
            if features.databases > 1 and stream.chance(0.4):
                start.append(command("SELECT", stream.below(features.databases)))
            work = [generator.step() for _ in range(stream.between(1, 4))]
            sessions.append(Session(node=stream.pick(nodes), steps=(*start, *work)))
        rounds.append(Round(at_ms=number * ROUND_MS, setup=tuple(steps), sessions=tuple(sessions)))
    return tuple(rounds)
