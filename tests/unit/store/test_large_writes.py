"""Writes that work leaf by leaf have the results of those that work element by element, on every replica."""

import random
import sys
import tracemalloc

import pytest
from tests.support.alone import alone
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.store.commands import migration
from comity.store.commands.excerpts import encode_fetch
from comity.store.commands.migration import copy_commands
from comity.store.commands.patches import PatchSender
from comity.store.execution import INTERNAL_ERROR, execute
from comity.store.limits import StoreLimits
from comity.store.old_formats import WITH_LARGE_COLLECTIONS
from comity.store.scripts.fetched_keys import FetchedKeys
from comity.store.types import element_transfer, large_sort, set_algebra
from comity.store.types.streams import pel
from comity.store.values import packing, rows, tree, value

SIZE = 120
TEMPLATES = """
LREM l 0 D|LREM l N D|LREM l -N D|LTRIM l N -N|LTRIM l D N|LTRIM l -N -1|LPOP l N|RPOP l N|
SORT l STORE out|SORT l DESC LIMIT D N|SORT s ALPHA STORE out|SORT z BY none DESC STORE out|
SPOP s N|SUNIONSTORE out s t|SINTERSTORE out s t|SDIFFSTORE out s t|SINTERCARD 2 s t LIMIT N|
SRANDMEMBER s -N|ZRANDMEMBER z N WITHSCORES|HRANDFIELD h -N WITHVALUES|
ZREMRANGEBYSCORE z -D D|ZREMRANGEBYSCORE z (0 +inf|ZREMRANGEBYRANK z D -D|ZREMRANGEBYRANK z N N|
BZPOPMAX z 1|
ZPOPMIN z N|ZMPOP 1 z MAX COUNT N|ZRANGESTORE out z D N|ZUNIONSTORE out 3 z y s WEIGHTS 0.1 inf -1|
ZUNION 2 z y AGGREGATE MIN WITHSCORES|ZINTERSTORE out 3 z y s WEIGHTS 0.3 2 0.7|ZDIFFSTORE out 2 z t|
XTRIM x MAXLEN N|XTRIM x MAXLEN N ACKED|XTRIM x MAXLEN N DELREF|XDEL x N N N|XACK x g N N N N N N|
XREADGROUP GROUP g cD COUNT N STREAMS x >|XREADGROUP GROUP g c0 STREAMS x N|XGROUP SETID x g N|
XREADGROUP GROUP g cD COUNT N CLAIM 15 STREAMS x >|XAUTOCLAIM x g cD 15 N COUNT N|
XGROUP DELCONSUMER x g c0|XGROUP DELCONSUMER x g cD|XGROUP DESTROY x g|HSET h new 1
""".replace("\n", "").split("|")
KEYS = words("l s z x h")


def building(chooser: random.Random) -> list[list[bytes]]:
    def some(item) -> str:
        return " ".join(item(number) for number in chooser.sample(range(2 * SIZE), SIZE))

    scores = ["-0", "0", "1", "2.5", "-3", "7", "inf"]
    texts = [
        "RPUSH l " + some(lambda number: str(number % 5 - 1)),
        *(f"SADD {key} " + some(str) for key in "st"),
        *(f"ZADD {key} " + some(lambda number: f"{chooser.choice(scores)} {number}") for key in "zy"),
        "HSET h " + some(lambda number: f"{number} v"),
        f"HPEXPIRE h 45 FIELDS {SIZE} " + some(str),
        *(f"XADD x {number} f {number}" for number in range(1, SIZE)),
        "XGROUP CREATE x g 0",
        f"XREADGROUP GROUP g c0 COUNT {SIZE // 2} STREAMS x >",
    ]
    return list(map(words, texts))


def drawn(chooser: random.Random) -> list[bytes]:
    def fill(word: str) -> str:
        if word.lstrip("-c") not in ("N", "D"):
            return word
        return word[:-1] + str(1 + chooser.randrange(SIZE if word[-1] == "N" else 3))

    return [fill(word).encode() for word in chooser.choice(TEMPLATES).split()]


def entries_of(held: value.Value) -> list[object]:
    return [(each.span_keys(), repr(each.span_values())) for each in held.trees]


def state_of(replica: Replica) -> object:
    """Return all collections, or before format 10 the digest, which also covers the shapes of their trees."""
    if replica.log.format < WITH_LARGE_COLLECTIONS:
        return replica.machine.digest()
    cells = replica.machine.context.walk()
    return [
        (place, held.metadata, held.rows.content_bytes, entries_of(held)) for place, (held, _, _) in cells
    ]


def history(seed: int, log: Log) -> tuple[list[object], Replica]:
    """Return the replies and states of random commands, after which every key is dumped and restored."""
    chooser, replica = random.Random(seed), Replica(log, limits=StoreLimits(replicated=SMALL.replicated))
    seen: list[object] = [replica.run(*building(chooser))]
    for _ in range(25):
        log.now_ms += 10
        args = drawn(chooser)
        seen.append((args, replica.run(args), state_of(replica)))
    for key in KEYS:
        payload = replica.run([b"DUMP", key])[0].partition(b"\r\n")[2][:-2]
        seen.append(
            (payload, replica.run([b"RESTORE", b"out", b"0", payload, b"REPLACE"]), state_of(replica))
        )
    assert INTERNAL_ERROR[:30].decode() not in repr(seen)
    return seen, replica


def use_small_steps(monkeypatch) -> None:
    monkeypatch.setattr(tree, "MIN_BATCH_ENTRIES", 2)
    monkeypatch.setattr(value, "REBUILD_RATIO", 1)
    monkeypatch.setattr(large_sort, "RUN_ITEMS", 8)
    monkeypatch.setattr(large_sort, "SAMPLES_PER_RUN", 2)
    monkeypatch.setattr(packing, "CHUNK_ITEMS", 7)
    monkeypatch.setattr(set_algebra, "STEP_MEMBERS", 7)
    monkeypatch.setattr(pel, "STEP_IDS", 7)


SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 20))]


@pytest.mark.slow
@pytest.mark.ci_cases("9-0", "9-3", "10-0", "10-1", "10-2")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("entry_format", [WITH_LARGE_COLLECTIONS - 1, WITH_LARGE_COLLECTIONS])
def test_batches_have_the_results_of_single_edits(monkeypatch, entry_format, seed):
    monkeypatch.setattr(tree, "MIN_BATCH_ENTRIES", sys.maxsize)
    monkeypatch.setattr(value, "REBUILD_RATIO", sys.maxsize)
    expected, _ = history(seed, Log(format=entry_format))
    use_small_steps(monkeypatch)
    assert history(seed, Log(format=entry_format))[0] == expected


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1", "2", "3")
@pytest.mark.parametrize("seed", SEEDS)
def test_replicas_store_the_same_rows_whenever_they_flush_restart_or_take_a_snapshot(monkeypatch, seed):
    use_small_steps(monkeypatch)
    _, quiet = history(seed, Log())
    chooser, busy = random.Random(seed), Replica(Log(), limits=SMALL)
    for entry in quiet.log.entries:
        busy.log.entries.append(entry)
        busy.catch_up()
        if chooser.random() < 0.5:
            busy.flush()
            busy.sync()
        if chooser.random() < 0.2:
            busy.crash()
            busy.catch_up()
        elif chooser.random() < 0.2:
            busy.flush()
            source, busy = busy, Replica(busy.log, limits=SMALL)
            busy.copy_from(source)
    assert busy.machine.digest() == quiet.machine.digest()
    assert stored_rows(busy) == stored_rows(quiet)


def encode_every_leaf(monkeypatch) -> None:
    monkeypatch.setattr(rows, "MIN_ENTRIES_TO_ENCODE", 0)
    monkeypatch.setattr(tree, "CUTS_PER_ENCODING", 2)


def history_with_copies(seed: int) -> list[object]:
    """Return the replies to random commands on fresh copies, and the stored rows from time to time."""
    chooser, replica = random.Random(seed), Replica(Log(), limits=SMALL)
    seen: list[object] = [replica.run(*building(chooser))]
    for _ in range(15):
        args = drawn(chooser)
        copied = [key for key in KEYS if key in args]
        seen += [replica.run([b"COPY", key, b"copy"], [b"RENAME", b"copy", key]) for key in copied]
        if chooser.random() < 0.3:
            seen.append(stored_rows(replica))
        job = replica.machine.begin_flush() if chooser.random() < 0.3 else None
        seen.append(replica.run(args, drawn(chooser)))
        if job is not None:
            job.run()
            replica.machine.end_flush(job)
    return [*seen, stored_rows(replica), replica.machine.digest()]


@pytest.mark.slow
@pytest.mark.parametrize("spread", [1, tree.MAX_BATCH_SPREAD])
@pytest.mark.parametrize("seed", range(5))
def test_encoded_leaves_change_neither_replies_nor_stored_rows(monkeypatch, seed, spread):
    use_small_steps(monkeypatch)
    monkeypatch.setattr(tree, "MAX_BATCH_SPREAD", spread)
    expected = history_with_copies(seed)
    encode_every_leaf(monkeypatch)
    assert history_with_copies(seed) == expected


@pytest.mark.slow
@pytest.mark.parametrize("command", ["COPY l other", "LREM l 0 often", "LREM l 0 rare"])
@alone
def test_rewriting_a_long_list_keeps_no_object_for_each_element(monkeypatch, command):
    encode_every_leaf(monkeypatch)
    monkeypatch.setattr(tree, "CUTS_PER_ENCODING", 50)
    count, replica = 10_000, Replica(Log(), limits=StoreLimits(cache_bytes=10_000))
    replica.run([b"RPUSH", b"l", *[b"rare", b"often", b"often", *[b"other"] * 17] * (count // 20)])
    replica.flush()
    replica.log.commands(words(command))
    tracemalloc.start()
    try:
        replica.catch_up()
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < count * sys.getsizeof(b"other") * 0.7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "before_member"),
    [(b"SADD", []), (b"RPUSH", []), (b"LPUSH", []), (b"ZADD", [b"0"]), (b"ZADD", [b"1.5"])],
)
@alone
def test_adding_many_elements_needs_less_than_a_reference_for_each_argument(name, before_member):
    count, context = 5000, Replica(Log()).machine.context
    args = [name, b"k", *(word for number in range(count) for word in (*before_member, b"m%d" % number))]
    tracemalloc.start()
    try:
        reply = execute(context, args)
        stored_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert reply == b":%d\r\n" % count
    assert peak_bytes - stored_bytes < 6 * len(args)


def peak_bytes_of(action) -> int:
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


LONG = 12_000
ELEMENT_OBJECT_BYTES = sys.getsizeof(b"1234") + 8
"""What an element costs as an object in a list."""


@pytest.fixture
def long_list(monkeypatch) -> Replica:
    """A replica with the list `l` on disk, which is long compared with the steps in which it is handled."""
    encode_every_leaf(monkeypatch)
    monkeypatch.setattr(packing, "CHUNK_ITEMS", 100)
    monkeypatch.setattr(large_sort, "RUN_ITEMS", 512)
    monkeypatch.setattr(large_sort, "SAMPLES_PER_RUN", 16)
    monkeypatch.setattr(migration, "PART_BYTES", 20_000)
    monkeypatch.setattr(element_transfer, "CHUNK_ELEMENTS", 100)
    replica = Replica(Log(), limits=StoreLimits(cache_bytes=10_000))
    replica.run(
        [b"RPUSH", b"l", *[b"%d" % (number * 7919 % 9973 if number % 2 else 1) for number in range(LONG)]]
    )
    replica.flush()
    return replica


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "DESC", "ALPHA", "BY w* GET # LIMIT 1 -1", "BY none DESC"])
@alone
def test_storing_a_sorted_list_never_holds_an_object_for_each_element(long_list, options):
    long_list.log.commands(words(f"SORT l {options} STORE out"))
    assert peak_bytes_of(long_list.catch_up) < LONG * ELEMENT_OBJECT_BYTES
    assert int(long_list.run(words("LLEN out"))[0][1:]) >= LONG - 1


@pytest.mark.slow
@alone
def test_restoring_a_list_never_holds_an_object_for_each_element(long_list):
    payload = long_list.run(words("DUMP l"))[0].partition(b"\r\n")[2][:-2]
    long_list.log.commands([b"RESTORE", b"out", b"0", payload])
    assert peak_bytes_of(long_list.catch_up) < LONG * ELEMENT_OBJECT_BYTES
    assert long_list.run(words("LRANGE out 0 -1")) == long_list.run(words("LRANGE l 0 -1"))


@pytest.mark.slow
@alone
def test_copying_a_fetched_list_never_holds_an_object_for_each_element(long_list):
    reply = long_list.run(encode_fetch(1 << 30, 0, {b"l": None}))[0].partition(b"\r\n")[2][:-2]
    fetched, copy = FetchedKeys(0, 0), Replica(Log())

    def fetch_and_copy() -> None:
        fetched.add([b"l"], reply)
        for args in copy_commands(b"out", fetched.cell(b"l")):
            copy.run(args)

    # The fetched list, the commands, the log and the copy.
    assert peak_bytes_of(fetch_and_copy) < 1.5 * LONG * ELEMENT_OBJECT_BYTES
    assert copy.run(words("LRANGE out 0 -1")) == long_list.run(words("LRANGE l 0 -1"))


def test_copied_hash_keeps_its_leaves_because_a_backups_digest_samples_depend_on_them():
    source, copy = Replica(Log()), Replica(Log())
    source.run([b"HSET", b"h", *(b"%d" % number for number in range(800))])
    copy.run(*copy_commands(b"h", source.machine.context.cell(b"h")))
    leaves = copy.machine.context.cell(b"h")[0].trees[0].spans()
    assert [len(keys) for keys, _ in leaves] == [24] * 16 + [16]


def stored_rows(replica: Replica) -> list[tuple[bytes, bytes]]:
    replica.flush()
    family = replica.machine.context.rows.family
    return [(key[len(family) :], data) for key, data in replica.engine.scan(family, family + b"\xff" * 13)]


@pytest.mark.ci_cases("0", "1", "2", "3")
@pytest.mark.parametrize("seed", SEEDS)
def test_patches_carry_batch_edits_to_a_copy(monkeypatch, seed):
    use_small_steps(monkeypatch)
    chooser = random.Random(seed)
    source, copy = Replica(Log(), limits=SMALL), Replica(Log(), limits=SMALL)
    source.run(*building(chooser))
    cell_of = source.machine.context.cell
    for _ in range(25):
        args = drawn(chooser)
        for key in KEYS:
            if key in args and (cell := cell_of(key)):
                copy.run(*copy_commands(key, cell))
                sender = PatchSender(cell[0], copied=True)
                source.run(args)
                if (cell := cell_of(key)) and sender.is_tracking(cell[0]):
                    copy.run(*sender.commands(key, cell[0], 0))
                    assert entries_of(copy.machine.context.cell(key)[0]) == entries_of(cell[0])
                sender.close()


@pytest.mark.parametrize("command", ["LTRIM l 900 909", "ZREMRANGEBYRANK z 10 -1", "XTRIM x MAXLEN 10"])
def test_removing_nearly_everything_neither_reads_nor_rewrites_the_removed_rows(command):
    replica, numbers = Replica(Log()), [b"%d" % number for number in range(1, 2001)]
    replica.run(
        [b"RPUSH", b"l", *numbers],
        [b"ZADD", b"z", *(word for number in numbers for word in (number, number))],
        *([b"XADD", b"x", number, b"f", b"v"] for number in numbers),
    )
    replica.flush()
    replica.sync()
    replica.crash()
    replica.run(words(command))
    cache = replica.machine.context.rows
    assert (cache.misses <= 2, len(cache.dirty), len(cache.deleted_collections)) == (True, 0, 1)


def test_large_spop_returns_what_it_removes_and_keeps_the_expiry_time():
    replica, numbers = Replica(Log()), [b"%d" % number for number in range(2000)]
    replica.run([b"SADD", b"s", *numbers], words("EXPIRE s 9"))
    popped, kept, ttl = replica.run(words("SPOP s 1500"), words("SMEMBERS s"), words("TTL s"))
    assert (popped.split()[0], ttl) == (b"*1500", b":9\r\n")
    assert sorted(popped.split()[2::2] + kept.split()[2::2]) == sorted(numbers)


@pytest.mark.parametrize("distinct", [1, 3, 1000])
def test_large_sort_equals_sorted(monkeypatch, distinct):
    use_small_steps(monkeypatch)
    items = random.Random(distinct).choices(range(distinct), k=500)
    assert large_sort.large_sorted(items) == sorted(items)


@pytest.mark.parametrize("packer", [None, packing.STRINGS])
@pytest.mark.parametrize("run_items", [8, 1000])
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("count", [0, 3, 150, 400])
def test_first_sorted_equals_the_start_of_sorted(monkeypatch, count, reverse, run_items, packer):
    use_small_steps(monkeypatch)
    monkeypatch.setattr(large_sort, "RUN_ITEMS", run_items)
    items = random.Random(0).choices(
        [b"%d" % number * (1 + number % 7 // 6 * 200) for number in range(50)], k=300
    )
    found = large_sort.first_sorted(iter(items), count, 300, reverse, packer)
    assert list(found) == sorted(items, reverse=reverse)[:count]


@pytest.mark.parametrize("count", [0, 6, 7, 8, 30])
def test_packed_list_returns_its_items_in_both_directions(monkeypatch, count):
    use_small_steps(monkeypatch)
    items = [b"%d" % number * (1000 if number == 10 else 1) for number in range(count)]
    packed = packing.PackedList(iter(items), packing.STRINGS)
    assert (list(packed), list(reversed(packed))) == (items, items[::-1])
    assert (len(packed), packed.size_bytes) == (count, len(b"".join(items)))
