"""The cross-shard transaction workload: list appends and bank transfers.

Half of the keys are in `default` and half in the keyspace under test, which may have several shards. The list
history is checked for strict serializability, and the account balances must always sum to zero.
"""

from typing import Any

import msgspec

from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.sim_profiles import NAME

LIST_KEYS = tuple(f"{prefix}grown{number}" for prefix in ("", f"{NAME}:") for number in range(3))
ACCOUNTS = tuple(f"{prefix}account{number}" for prefix in ("", f"{NAME}:") for number in range(3))
WEIGHTED_KINDS = (("lists", 60), ("transfer", 15), ("script", 10), ("sum", 15))
"""Weighted transaction kinds: list appends and reads, a transfer by MULTI/EXEC, a transfer by script, and a
read of all balances.
"""
KIND_NAMES = frozenset(kind for kind, _ in WEIGHTED_KINDS)

TRANSFER_SCRIPT = """
redis.call('DECRBY', KEYS[1], ARGV[1])
return redis.call('INCRBY', KEYS[2], ARGV[1])
"""

Words = tuple[str | int, ...]
"""A command as its name and arguments."""


def random_transaction(stream: SeededRng, kind: str, number: int) -> str:
    """Generate a transaction as a JSON list of [key, value] steps.

    The value is null for a read, and for the target account of a transfer.
    """
    if kind == "lists":
        steps = [
            (stream.pick(LIST_KEYS), 10 * number + at if stream.chance(0.6) else None)
            for at in range(stream.between(1, 5))
        ]
        return msgspec.json.encode(steps).decode()
    if kind == "sum":
        return "[]"
    source = stream.pick(ACCOUNTS)
    target = stream.pick([account for account in ACCOUNTS if account != source])
    return msgspec.json.encode([(source, stream.between(1, 9)), (target, None)]).decode()


def commands(kind: str, text: str) -> list[Words]:
    """Return the Redis commands that execute a transaction."""
    steps: list[tuple[str, int | None]] = msgspec.json.decode(text)
    inside: list[Words]
    if kind == "lists":
        inside = [("LRANGE", key, 0, -1) if value is None else ("RPUSH", key, value) for key, value in steps]
    elif kind == "sum":
        inside = [("GET", account) for account in ACCOUNTS]
    else:
        (source, amount), (target, _) = steps
        assert amount is not None
        if kind == "script":
            return [("EVAL", TRANSFER_SCRIPT, 2, source, target, amount)]
        inside = [("DECRBY", source, amount), ("INCRBY", target, amount)]
    return [("MULTI",), *inside, ("EXEC",)]


def steps_of(text: str, replies: list[Any] | None = None) -> list[list[Any]]:
    """Convert a list transaction to history steps, with the results of its reads if `replies` are given."""
    steps = msgspec.json.decode(text)
    found = replies or [None] * len(steps)
    return [
        ["r", key, None if replies is None else [int(each) for each in reply]]
        if value is None
        else ["append", key, value]
        for (key, value), reply in zip(steps, found, strict=True)
    ]


def check_reply(kind: str, reply: Any) -> None:
    """Raise `ViolationFound` if a "sum" transaction saw balances that do not add up to zero."""
    if kind == "sum" and sum([int(each or 0) for each in reply]) != 0:
        raise ViolationFound("total", f"the account balances should sum to 0, but they are {reply}")
