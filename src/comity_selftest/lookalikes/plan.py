"""Plans the lookalike part of a seed.

A node groups similar requests, and then often looks only at the first. Each pair here differs in exactly one
respect, so it ends up in one group if a grouping overlooks that respect.
"""

from collections.abc import Iterator
from itertools import product

from msgspec.structs import replace

from comity.replica import EVENTUAL, SeededRng
from comity.simulator.settings import Case, Fault, Lookalike, LookalikePair, Settings
from comity.simulator.simulation import Result

VOTERS, GATEWAY = (1, 2, 3), 4
DEFAULT, SHARDED, KEYED = "", "sharded:", "keyed:"
"""The prefixes of the keyspaces. The last one has no log."""
RESTRICTED = "restricted"
"""A user who may use none of the workload's keys."""
SETUP = (
    "KEYSPACE CREATE sharded REPLICATION raft REPLICAS 3 SHARDS 2",
    "KEYSPACE CREATE keyed REPLICATION paxos REPLICAS 3",
    f"ACL SETUSER {RESTRICTED} on nopass +@all ~elsewhere",
)

FILL = {"@a": "SET @a #", "@b": "SET @b #", "@h": "HSET @h field #", "@z": "ZADD @z # member"}
READ_BACK = {key: f"GETDEL {key}" for key in ("@a", "@b", "@none")}
READ_BACK |= {"@h": "HGETALL @h; DEL @h", "@z": "ZPOPMIN @z 9"}
"""What precedes and follows a request that names the key. See `Lookalike.request` for the notation."""
_SCRIPT = "return{redis.call('INCR',KEYS[1]),redis.call('GET',KEYS[2])}"
REQUESTS = {
    "read": ("HGETALL @h", "ZSCORE @z member"),
    "write": ("GETSET @none #", "ZINCRBY @z 1 member", "ZPOPMIN @z"),
    "transaction": ("MULTI; INCR @a; GET @none; EXEC", "MULTI; INCR @b; HGETALL @h; ZPOPMIN @z; EXEC"),
    "several keys": (
        "MGET @a @b @none",
        "MSET @a 1# @b 1# @none 1#",
        f"EVAL {_SCRIPT} 2 @a @none",
        "JSON.MGET @a @b @none $",
    ),
    "any number of keys": ("EXISTS @a", "DEL @a"),
    "once": ("CLIENT ONCE client# % GETSET @none #",),
    "other": ("BZPOPMIN @z 1", "INCR @a; GET @none; HGETALL @h"),
}
"""The requests by the way that they take. Most replies depend on the data and on the RESP version."""
_ANYWHERE = (DEFAULT, DEFAULT, SHARDED, SHARDED, KEYED)
KEYSPACES = {
    "read": _ANYWHERE,
    "write": _ANYWHERE,
    "several keys": (SHARDED,),
    "any number of keys": (SHARDED,),
}
"""Where some kinds run. The others need a log."""
RESPECTS = ("database", "user", "protocol", "level", "keyspace", "name", "length")
ALWAYS = (
    *product(("database", "user", "protocol"), ("transaction",)),
    *product(("protocol",), ("read", "write", "transaction", "several keys")),
    *(("level", "read"), ("level", "read"), ("keyspace", "once"), ("name", "read")),
    *product(("length",), ("transaction", "any number of keys")),
)
"""The respects and kinds that every case has, because groupings of their own depend on them."""
FURTHER_PAIRS = 7
PAIR_MS, LAG_MS = 100, 10
"""The planned time between two pairs, and the time for which a replica misses what its leader sends."""


def lookalike_case(seed: int) -> Case:
    """Return the lookalike part of a seed."""
    stream = SeededRng(seed, "lookalikes")
    pairs: list[LookalikePair] = []
    faults: list[Fault] = []
    further = stream.shuffled(list(product(RESPECTS, REQUESTS)))[:FURTHER_PAIRS]
    for respect, kind in (*ALWAYS, *further):
        database = int(respect != "keyspace" and stream.chance(0.2))
        usual = Lookalike(
            request=stream.pick(REQUESTS[kind]),
            database=database,
            protocol=stream.pick((2, 3)),
            keyspace=stream.pick(KEYSPACES.get(kind, (DEFAULT, SHARDED))),
        )
        sides = [_varied(usual, respect), usual]
        # A weak read that is served like a linearizable one does no harm, so the weak one leads.
        first, second = sides if respect == "level" else stream.shuffled(sides)
        at_ms, node = len(pairs) * PAIR_MS, stream.pick((*VOTERS, GATEWAY, GATEWAY))
        pairs.append(LookalikePair(at_ms=at_ms, node=node, sides=(first, second)))
        if respect == "level" and usual.keyspace != KEYED:  # Only a stale replica tells the levels apart.
            behind = node if node in VOTERS else stream.pick(VOTERS)
            links = [(voter, behind) for voter in VOTERS if voter != behind]
            faults += [Fault(at_ms=at_ms, kind="one-way", nodes=link, duration_ms=LAG_MS) for link in links]
    pairs.append(_read_in_parts(SeededRng(seed, "lookalikes in parts"), len(pairs) * PAIR_MS))
    settings = Settings(
        gateways=(GATEWAY,),
        collect_us=100,
        loop_us=(20, 200),
        fast_path=stream.pick((0.0, 1.0)),
        listeners=False,
    )
    return Case(
        seed=seed,
        nodes=GATEWAY,
        duration_ms=len(pairs) * PAIR_MS,
        settings=settings,
        faults=tuple(faults),
        lookalikes=tuple(pairs),
    )


def _read_in_parts(stream: SeededRng, at_ms: int) -> LookalikePair:
    """Return reads that cannot be atomic, because one key has no log. A voter reads the others directly."""
    usual = Lookalike(request=f"MGET @a @none {KEYED}absent", keyspace=stream.pick((DEFAULT, SHARDED)))
    first, second = stream.shuffled([_varied(usual, "protocol"), usual])
    return LookalikePair(at_ms=at_ms, node=stream.pick(VOTERS), sides=(first, second))


def _varied(usual: Lookalike, respect: str) -> Lookalike:
    """Return the request with another value in one respect. Another name or length may make it invalid."""
    before, _, after = usual.request.partition(" @")
    start, space, name = before.rpartition(" ")
    name = {"HGETALL": "DEL", "ZSCORE": "ZREM"}.get(name, "APPEND")
    return {
        "database": replace(usual, database=1 - usual.database),
        "user": replace(usual, user=RESTRICTED),
        "protocol": replace(usual, protocol=3 if usual.protocol == 2 else 2),
        "level": replace(usual, level=EVENTUAL),
        "keyspace": replace(usual, keyspace=SHARDED if usual.keyspace == DEFAULT else DEFAULT),
        "name": replace(usual, request=f"{start}{space}{name} @{after}"),
        "length": replace(usual, request=f"{before} @b @{after}"),
    }[respect]


def fewer_pairs(case: Case, _: Result) -> Iterator[Case]:
    """Yield the case without each half of its pairs, then without each quarter, and so on."""
    pairs, size = case.lookalikes, len(case.lookalikes)
    while size := size // 2:
        for at in reversed(range(0, len(pairs), size)):
            yield replace(case, lookalikes=pairs[:at] + pairs[at + size :])
