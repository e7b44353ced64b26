"""Plans the sweep part of a seed.

A *sweep* is a script that lists a cache's entries and deletes some, while others expire one after another.
Meanwhile, clients at every node read what has just expired, read a key that stays, and set TTLs.
"""

from comity.replica import SeededRng
from comity.simulator.settings import Case, Settings, Sweep

VOTERS, GATEWAY = (1, 2, 3), 4
NODES = (*VOTERS, GATEWAY)
SHARDED = "sharded:"
SETUP = "KEYSPACE CREATE sharded REPLICATION raft REPLICAS 3 SHARDS 2"

LISTINGS = {
    "scan": """local names, cursor = {}, '0'
repeat
    local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1] .. '*', 'COUNT', 100)
    cursor = page[1]
    for _, name in ipairs(page[2]) do names[#names + 1] = name end
until cursor == '0'
local function delete(name) return redis.call('DEL', name) end
""",
    "keys": """local names = redis.call('KEYS', ARGV[1] .. '*')
local function delete(name) return redis.call('DEL', name) end
""",
    "fields": """local names = redis.call('HKEYS', KEYS[1])
local function delete(name) return redis.call('HDEL', KEYS[1], name) end
""",
}
DELETION = """local deleted, others = 0, 0
for _ = 1, tonumber(ARGV[2]) do end
for _, name in ipairs(names) do
    if string.find(name, ARGV[3], 1, true) then deleted = deleted + delete(name) end
    if not string.find(name, 'junk', 1, true) then others = others + 1 end
end
return {deleted, others}
"""
"""The rest of each script. It returns the numbers of deleted entries and of expiring ones."""

CRASH, TRANSFER, UNHEARD, DEAF = "crash", "transfer", "unheard", "deaf"
TROUBLES = (CRASH, TRANSFER, UNHEARD, DEAF)
"""The script's node crashes; leadership moves; a follower hears only the leader; a follower hears nobody."""
RIVAL, DISTANT, PAUSE = "rival", "distant", "pause"
"""Another node runs the script too; the script's node gets the log late; it pauses during the stop."""
SLICE_WORK = 10_000
"""A long script takes a millisecond for this many rounds of an empty loop."""
KINDS = (
    (0, False, ""),
    (120, False, ""),
    (80, True, ""),
    (0, True, ""),
    *[(300, False, trouble) for trouble in TROUBLES],
    (80, True, RIVAL),
    (240, False, DISTANT),
    (80, True, PAUSE),
)
"""The time of one run, whether the keys are in several shards, and the trouble."""


def sweep_case(seed: int) -> Case:
    """Return the sweep part of a seed. Consecutive seeds take the `KINDS` in turn."""
    stream = SeededRng(seed, "sweeps")
    run_ms, is_sharded, trouble = KINDS[seed % len(KINDS)]
    listing = stream.pick(("scan", "keys") if is_sharded else tuple(LISTINGS))
    node = GATEWAY if trouble == PAUSE else stream.pick(VOTERS if trouble else NODES)
    sweep = Sweep(listing=listing, node=node, run_ms=run_ms, is_sharded=is_sharded, trouble=trouble)
    thresholds = {"short scripts.slice_work": 50 * SLICE_WORK, "long scripts.slice_work": SLICE_WORK}
    if not trouble:
        thresholds["ReplicatedLimits.reclaimed_per_entry"] = 1  # A few keys then make a backlog.
    settings = Settings(
        gateways=(GATEWAY,),
        latency_us=2_000,
        loop_us=(20, 200),
        fast_path=stream.pick((0.0, 1.0)),
        listeners=False,
        thresholds=thresholds,
    )
    return Case(seed=seed, nodes=GATEWAY, duration_ms=0, settings=settings, sweeps=sweep)
