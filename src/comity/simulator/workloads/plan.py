"""Workload generation: the clients and operations of a case, derived from its seed before the run."""

from comity.replica import SeededRng
from comity.simulator.settings import Client, Operation
from comity.simulator.sim_profiles import Trial
from comity.simulator.workloads import collections, transactions

REGISTER_KINDS = (("set", 34), ("get", 40), ("cas", 14), ("setnx", 3), ("getset", 5), ("del", 4))
"""The full workload's weighted operation kinds on register keys, whose history is checked for
linearizability.
"""
OTHER_KINDS = (("pair", 4), ("both", 5), ("ttl", 5), ("gone", 4))
"""Weighted operation kinds that no history records: an MSET of two keys, an MGET of both, a SET with a TTL,
and a GET.
"""

LONG_VALUE_BYTES = 5000
LONG_VALUE_EVERY = 7
"""In the per-key workload, one operation in this many has a value padded by `LONG_VALUE_BYTES`."""


def clients_of(stream: SeededRng, nodes: int, count: int, trial: Trial) -> tuple[Client, ...]:
    """Generate `count` clients. Most use the profile's first consistency level, and some one of its
    others.
    """
    clients = []
    weaker = tuple(dict.fromkeys(level for level in trial.levels if level != trial.levels[0]))
    for number in range(count):
        level = trial.levels[0]
        if number >= 4 and weaker and stream.chance(0.4):
            level = stream.pick(weaker)
        clients.append(
            Client(
                number=number,
                node=1 + stream.below(nodes),
                level=level,
                protocol=stream.pick((2, 3)),
                moves=trial.moves,
            )
        )
    return tuple(clients)


def operations_of(
    stream: SeededRng,
    clients: tuple[Client, ...],
    duration_ms: int,
    per_second: int,
    groups: int,
    trial: Trial,
) -> tuple[Operation, ...]:
    """Generate the clients' operations, sorted by time."""
    operations = []
    total = duration_ms * per_second // 1000
    for number in range(total):
        client = stream.pick(clients)
        at_ms = number * duration_ms // total + stream.below(20)
        kind, key = _choose_kind_and_key(stream, client, groups, trial)
        if (
            kind == "get"
            and trial.runs_full_workload
            and client.number % 4 != 3
            and ":" not in key
            and number % 2
        ):
            kind = "behind"  # The same read, pipelined behind a write.
        operations.append(
            Operation(
                at_ms=at_ms,
                client=client.number,
                kind=kind,
                key=trial.prefix + key,
                value=_value(stream, kind, key, number, trial),
                amount=stream.between(20, 900) if kind in ("ttl", "brief") else 0,
                pipelined=kind not in ("cas", "tally") and stream.chance(0.6 if kind == "count" else 0.25),
            )
        )
    operations.sort(key=lambda operation: operation.at_ms)
    return tuple(operations)


def _value(stream: SeededRng, kind: str, key: str, number: int, trial: Trial) -> str:
    """Return an operation's payload: a unique value, or the text of a transaction or collection command."""
    if kind in transactions.KIND_NAMES:
        return transactions.random_transaction(stream, kind, number)
    return (
        collections.random_command(stream, key)
        if kind == "elements"
        else f"{kind[0]}{number}{_padding(number, trial)}"
    )


def _padding(number: int, trial: Trial) -> str:
    """Return padding that makes some values of the per-key workload long, to exercise backpressure. The full
    workload gets none.
    """
    return "." * LONG_VALUE_BYTES if not trial.runs_full_workload and number % LONG_VALUE_EVERY == 0 else ""


def _choose_kind_and_key(stream: SeededRng, client: Client, groups: int, trial: Trial) -> tuple[str, str]:
    if not trial.runs_full_workload:
        return _choose_register_kind_and_key(stream, client, trial)
    if trial.transactions and client.level == "linearizable" and stream.chance(0.8):
        return _weighted(stream, transactions.WEIGHTED_KINDS), ""
    prefix = f"group{stream.below(groups)}:" if groups > 1 and stream.chance(0.3) else ""
    if prefix == "group0:":
        prefix = ""
    if client.level != "linearizable":
        if client.level == "eventual":
            return "gone", f"{prefix}register{stream.below(4)}"
        if stream.chance(0.5):
            # All clients of the level share these keys, and their history is checked against its models.
            return ("put" if stream.chance(0.4) else "look"), f"{prefix}{client.level}{stream.below(3)}"
        return ("count" if stream.chance(0.4) else "see"), f"{prefix}own{client.number}"
    if client.number % 4 == 2 and stream.chance(0.3):
        kind = _weighted(stream, collections.WEIGHTED_KINDS)
        return kind, prefix + collections.key_of(stream, kind)
    draw = stream.below(100)
    if client.number % 4 == 3:
        # Read-only clients never block on a write, so they keep querying a partitioned node.
        return "get", f"{prefix}register{stream.below(4)}"
    if draw < 60:
        return _weighted(stream, REGISTER_KINDS), f"{prefix}register{stream.below(4)}"
    if draw < 72:
        return ("incr" if stream.chance(0.7) else "get"), f"{prefix}counter{stream.below(2)}"
    if draw < 78:
        return "once", f"{prefix}once{stream.below(2)}"
    if draw < 86:
        return ("append" if stream.chance(0.6) else "get"), f"{prefix}text{stream.below(2)}"
    kind = _weighted(stream, OTHER_KINDS)
    return kind, f"{prefix}{'{pair}' if kind in ('pair', 'both') else 'ttl'}{stream.below(2)}"


def _choose_register_kind_and_key(stream: SeededRng, client: Client, trial: Trial) -> tuple[str, str]:
    if client.level != "linearizable":
        if trial.level == "causal" and not trial.special and stream.chance(0.15):
            return "elements", collections.key_of(stream, "elements")
        if client.level == "eventual" and trial.level != "eventual":
            return "gone", f"register{stream.below(4)}"
        if trial.totals and trial.loses and stream.chance(0.8):
            return "tally", "total"
        if trial.removals and stream.chance(0.8):
            return ("bump" if stream.chance(0.5) else "drop"), f"mixed{stream.below(trial.keys)}"
        if client.level == "eventual" or stream.chance(0.6) or not trial.counters:
            return ("put" if stream.chance(0.4) else "look"), f"{client.level}{stream.below(trial.shared)}"
        counter = f"total{stream.below(2)}" if trial.totals else f"own{client.number}"
        return ("count" if stream.chance(0.4) else "see"), counter
    draw = stream.below(100)
    if client.number % 4 == 3:
        return "get", f"register{stream.below(trial.keys)}"
    if draw < 15 and trial.counters:
        return ("incr" if stream.chance(0.7) else "get"), f"counter{stream.below(2)}"
    if draw < 25 and trial.counters:
        return ("append" if stream.chance(0.6) else "get"), f"text{stream.below(2)}"
    if draw < 32 and trial.counters:
        return "elements", collections.key_of(stream, "elements")
    return _weighted(stream, trial.registers), f"register{stream.below(trial.keys)}"


def _weighted(stream: SeededRng, kinds: tuple[tuple[str, int], ...]) -> str:
    """Pick one of the (kind, weight) pairs at random by weight, and return its kind."""
    draw = stream.below(sum(weight for _, weight in kinds))
    for kind, weight in kinds:
        if draw < weight:
            return kind
        draw -= weight
    raise AssertionError("the weights do not add up")
