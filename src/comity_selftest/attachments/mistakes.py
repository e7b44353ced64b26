"""What can be wrong with stored descriptions, and with an operator's KEYSPACE ATTACH."""

from collections.abc import Iterator
from itertools import combinations

import msgspec

from comity.keyspaces.backends.datasets import Dataset, Namespace
from comity.placement import SLOTS
from comity.protocols.engine.contract import DESCRIPTION
from comity.replica import SeededRng
from comity.simulator.runtime.external_backend import SimulatedEngine

Words = tuple[str, ...]
NO_SLOTS = ("x", "-1", "\N{ARABIC-INDIC DIGIT ZERO}", "000000", str(SLOTS))


def attach(keyspace: str, url: str, *ids: str) -> Words:
    """Return the command that attaches these rows, or without any IDs those with the keyspace's name."""
    return ("KEYSPACE", "ATTACH", keyspace, "URL", url, *(("ID", ",".join(ids)) if ids else ()))


def wrong_choices(keyspace: str, url: str, rows: Dataset) -> Iterator[Words]:
    """Yield commands that must be refused, whether or not the rows still have their descriptions."""
    names = [each.name for each in rows.shards]
    yield attach("other", url)
    yield attach("other", url, *names)
    yield attach("default", url, *names)
    yield attach(keyspace, url, *names, "unknown")
    yield attach(keyspace, url.replace("//", "//user:password@"), *names)
    yield attach(keyspace, url.replace("://", " "), *names)
    for count in range(1, len(names)):
        yield from (attach(keyspace, url, *some) for some in combinations(names, count) if some != (rows.id,))
    starts = _first_slots(rows)
    wrong_starts = [[first, *starts[1:]] for first in (*NO_SLOTS, "1")]
    if len(names) > 1:
        wrong_starts += [starts[::-1], ["0"] * len(names)]
    for each in wrong_starts:
        yield (*attach(keyspace, url, *map("{}:{}".format, names, each)), "FORCE")


def ids_with_slots(rows: Dataset) -> list[str]:
    """Return the IDs that name each shard with its first slot."""
    return [f"{shard.name}:{first}" for shard, first in zip(rows.shards, _first_slots(rows), strict=True)]


def is_even(rows: Dataset) -> bool:
    """Return whether the shards have equal shares of the slots, so that their names are enough."""
    return _first_slots(rows) == [str(at * SLOTS // len(rows.shards)) for at in range(len(rows.shards))]


def _first_slots(rows: Dataset) -> list[str]:
    return [str(each.description.slots[0]) for each in rows.shards if each.description]


def rewrite_description(engine: SimulatedEngine, shard: Namespace, **fields: object) -> None:
    """Store a shard's description with other values. Without any, put the original back."""
    value = msgspec.json.encode(msgspec.to_builtins(shard.description) | fields)
    engine.rows[shard.name][DESCRIPTION] = shard.row._replace(value=value)


def spoil_descriptions(engine: SimulatedEngine, rows: Dataset, stream: SeededRng) -> bool:
    """Remove or damage the description of one shard or of all. Return whether attaching now needs FORCE."""
    damage: dict[str, object] = stream.pick(({}, {}, {"state": "unknown"}, {"slots": None}))
    for shard in stream.pick((rows.shards, [stream.pick(rows.shards)])):
        if damage:
            rewrite_description(engine, shard, **damage)
        else:
            del engine.rows[shard.name][DESCRIPTION]
    engine.has_guard = stream.chance(0.7)
    return bool(damage) or not engine.has_guard
