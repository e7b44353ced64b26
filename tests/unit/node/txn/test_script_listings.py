"""KEYS, SCAN, DBSIZE, RANDOMKEY and SORT in a script see the current keys of all shards."""

from cProfile import Profile
from itertools import product
from random import Random

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.replies import parse_replies
from tests.support.scripts import call, clients, evaluate, send_together

from comity.formats.versions import SUPPORTED
from comity.store import execution
from comity.store.compat.glob import matcher
from comity.store.engines.memory import MemoryEngine
from comity.store.machine.state_machine import StateMachine
from comity.store.old_formats import WITH_KEY_SET_STAMPS
from comity.store.scripts import listings
from comity.store.scripts.effects import are_current
from comity.store.scripts.listings import Listing, decode_listed_keys, encode_list_keys
from comity.store.scripts.overlay import OUTGROWN, STALE, Overlay
from comity.store.state.name_filter import NameFilter
from comity.store.state.view import KeysView

SCAN_ALL = """(function()
  local cursor, count = '0', 0
  repeat
    local page = redis.call('SCAN', cursor, 'COUNT', 3, 'TYPE', 'string')
    cursor, count = page[1], count + #page[2]
  until cursor == '0'
  return count
end)()"""
COUNTS = {
    "KEYS": "#redis.call('KEYS', '*')",
    "SCAN": SCAN_ALL,
    "DBSIZE": "redis.call('DBSIZE')",
    "RANDOMKEY": "(redis.call('RANDOMKEY') and 1 or 0)",
}
each_command = pytest.mark.parametrize("count", COUNTS.values(), ids=COUNTS)
SHARDED, REMOTE = 2, 3


@pytest.fixture(scope="module")
def cluster():
    cluster = started()
    admin = Client(cluster)
    assert admin("KEYSPACE CREATE :db2 PARTITION hash SHARDS 3") == OK
    assert admin("KEYSPACE CREATE :db3 REPLICAS 1 NODES 3") == OK
    cluster.run(500)
    return cluster


@pytest.fixture(autouse=True)
def _empty(cluster):
    assert Client(cluster)("FLUSHALL") == OK


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@each_command
@pytest.mark.parametrize("database", [0, SHARDED, REMOTE])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_only_one_of_three_concurrent_scripts_finds_no_key(cluster, count, database, in_transaction):
    text = f"if {count} > 0 then return 0 end redis.call('SET', KEYS[1], 1) return 1"
    nodes = (3, 3, 3) if in_transaction and database == REMOTE else (1, 2, 3)
    racers = [Client(cluster, node, database) for node in nodes]
    scripts = [[("EVAL", text, 1, f"holder{number}")] for number in range(3)]
    if in_transaction:
        scripts = [[("MULTI",), *script, ("EXEC",)] for script in scripts]
    send_together(*zip(racers, scripts, strict=True))
    replies = [racer.receive(len(scripts[0]))[-1] for racer in racers]
    assert sorted(replies) == ([[0], [0], [1]] if in_transaction else [0, 0, 1])


@pytest.mark.slow_after_first
@each_command
def test_read_only_script_on_a_lagging_follower_sees_an_acknowledged_key(count):
    cluster = started()
    leader = cluster.elect()
    writer, reader = clients(cluster, leader, leader % 3 + 1)
    cluster.cut.add((leader, reader.node))
    assert writer("SET k 1") == OK
    cluster.send(reader.node, reader.connection, ("EVAL_RO", f"return {count}", 0))
    cluster.cut.clear()
    assert reader.receive() == [1]


@pytest.mark.parametrize("name", ["KEYS", "SCAN", "DBSIZE"])
def test_listing_covers_all_shards_and_the_scripts_own_writes(cluster, name):
    client, count = Client(cluster, 2, SHARDED), COUNTS[name]
    client.pipeline(*[f"SET key{number} 1" for number in range(20)])
    text = f"""local before = {count}
    redis.call('DEL', 'key1', 'key2', 'none') redis.call('SET', 'new', 1) redis.call('SET', 'key3', 2)
    local after = {count}
    redis.call('FLUSHDB') redis.call('SET', 'key4', 1)
    return {{before, after, {count}}}"""
    assert evaluate(client, text) == [20, 19, 1]
    assert client("KEYS *") == [b"key4"]


def test_key_outside_the_pattern_is_no_conflict(cluster):
    writer, client = clients(cluster, 2, 2)
    runner = cluster.hosts[2].scripts
    script = ("EVAL", "return #redis.call('KEYS', 'a*')", 0)
    start = runner.work
    assert call(client, script) == 0
    work_of_one_run = runner.work - start
    send_together((writer, [("SET", "b", 1)]), (client, [script]))
    assert (client.receive(), runner.work - start) == ([0], 2 * work_of_one_run)


def test_undeclared_keys_and_sort_patterns_reach_other_shards(cluster):
    client = Client(cluster, 2, SHARDED)
    client.pipeline("RPUSH list 1 2 3 4 5 6", *[f"SET weight{n} {-n}" for n in range(1, 7)])
    ordered = evaluate(client, "return redis.call('SORT', KEYS[1], 'BY', 'weight*')", "list")
    assert ordered == b"6 5 4 3 2 1".split()
    assert evaluate(client, "for n = 1, 6 do redis.call('DEL', 'weight' .. n) end return 1", "list") == 1
    assert client("KEYS *") == [b"list"]


def test_listing_that_cannot_be_atomic_is_rejected_without_effect():
    client = Client(started())
    assert client("KEYSPACE CREATE carts REPLICATION quorum") == OK
    client.cluster.run(500)
    text = "redis.call('SET', 'k', 1) redis.pcall('KEYS', 'carts:*')"
    assert "nothing was done" in evaluate(client, text)
    assert evaluate(client, "return redis.call('KEYS', 'other:*')") == []
    assert client("EXISTS k") == 0


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["quorum", "primary-backup OPTION mode async"])
def test_listing_fails_if_it_covers_a_keyspace_that_a_script_cannot_use(mode):
    client = Client(started())
    for options in (f"carts REPLICATION {mode}", "jobs"):
        assert client(f"KEYSPACE CREATE {options}") == OK
    client.cluster.run(1000)
    assert client.pipeline(*[f"SET {key} 1" for key in ("k", "carts:k", "jobs:k")]) == [OK] * 3
    for key in (b"k", b"jobs:k", b"carts:k"):
        for listing in ("'DBSIZE'", "'KEYS', '*'"):
            reply = evaluate(client, f"return redis.call({listing})", key)
            assert "keyspace 'carts'" in reply
            assert "nothing was done" in reply
    assert evaluate(client, "return redis.call('KEYS', 'jobs:*')", b"k") == [b"jobs:k"]


def overlay_above(keys):
    """Return an overlay that records its listings, above a state with these keys."""
    below = StateMachine(1, MemoryEngine()).context
    below.format, below.now_ms, below.index = SUPPORTED.newest, 1000, 1
    for key in keys:
        below.put(key, b"v", 0)
    overlay = Overlay(below)
    overlay.listings = {}
    return overlay


def scan_pages(overlay, *options):
    cursor = None
    while cursor != b"0":
        ((cursor, keys),) = parse_replies(overlay.call([b"SCAN", cursor or b"0", *options]), error=str)
        yield keys


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.usefixtures("state_checks")
def test_scan_loop_among_its_own_writes_is_validated_as_one_listing(seed):
    random, names = Random(seed), [b"%d" % number for number in range(200)]
    existing = set(random.sample(names, 150))
    overlay, present, written, found = overlay_above(existing), set(existing), set(), []
    for keys in scan_pages(overlay, b"MATCH", b"*[05]", b"COUNT", b"%d" % random.randint(1, 9)):
        assert present.issuperset(keys)
        found += keys
        created, deleted = random.sample(names, 2)
        overlay.call([b"SET", created, b"w"])
        overlay.call([b"DEL", deleted])
        present, written = (present | {created}) - {deleted}, written | {created, deleted}
    assert len(found) == len(set(found))
    assert set(found) - written == {key for key in existing - written if key.endswith((b"0", b"5"))}
    assert overlay.touched_keys == written
    assert len(overlay.listings) == 1
    for key in names:
        is_current = are_current(overlay_above(existing ^ {key}).underlying, overlay.listings, 1000)
        assert is_current != key.endswith((b"0", b"5"))


@pytest.mark.slow
def test_scan_loop_that_deletes_costs_in_proportion_to_the_keys():
    def calls(count):
        overlay = overlay_above(b"%d" % number for number in range(count))
        overlay.expect_changes()
        with Profile() as profile:
            for keys in scan_pages(overlay, b"COUNT", b"5"):
                overlay.call([b"DEL", *keys])
        assert len(overlay.dirty) == count
        return sum(entry.callcount for entry in profile.getstats())

    assert calls(800) < 5 * calls(200)


@pytest.mark.parametrize("seed", range(3))
def test_selective_walk_finds_what_a_whole_walk_does(seed):
    random, machine = Random(seed), StateMachine(1, MemoryEngine())
    state = machine.context
    for stage in range(3):  # The stages are stored, being flushed, and unflushed.
        for number in random.sample(range(900), 400):
            state.put(b"%d" % number, b"%d" % stage) if random.random() < 0.7 else state.delete(
                b"%d" % number
            )
        machine.applied += 1
        if stage < 2:
            job = machine.begin_flush()
        if stage == 0:
            job.run()
            machine.end_flush(job)
    start, end = sorted([random.getrandbits(64), random.getrandbits(64)])
    for source, limit in product((state, KeysView(state, None)), (end, 0)):
        expected = [
            (place, cell)
            for place, cell in source.walk(start)
            if place[8:9] == b"1" and not 0 < limit <= int.from_bytes(place[:8], "big")
        ]
        assert [*source.walk_selected(start, limit, NameFilter(b"1*"))] == expected


def test_candidates_are_the_keys_that_match():
    keys = [bytes(key) for size in range(4) for key in product(b"ab]", repeat=size)]
    places = [b"a" * 8 + key for key in keys]
    for pattern in [bytes(each) for size in range(4) for each in product(b"ab*?[]\\", repeat=size)]:
        assert NameFilter(pattern).select(places) == [each for each in places if matcher(pattern)(each[8:])]


def test_candidates_include_a_key_that_is_too_long_to_compare(monkeypatch):
    monkeypatch.setattr("comity.store.compat.glob.MAX_COMPARISONS", 20)
    long = bytes(8) + b"x" * 30 + b"-too-long"
    assert NameFilter(b"*y*-too-long").select([bytes(8) + b"other", long]) == [long]


@pytest.mark.parametrize("command", [[b"KEYS", b"1*"], [b"SCAN", b"0", b"MATCH", b"1*", b"COUNT", b"9999"]])
def test_large_listing_runs_in_slices_and_is_validated_as_it_was_seen(command):
    names = [b"%d" % number for number in range(5000)]
    short, long, slices = overlay_above(names), overlay_above(names), []
    assert short.call(command) == short.abort_reason == OUTGROWN
    long.end_slice = lambda: slices.append(1) or b""
    assert long.call(command).count(b"\r\n1") == 1111
    assert len(slices) == 2
    assert are_current(long.underlying, long.listings, 1000)
    long.underlying.delete(b"1")
    assert not are_current(long.underlying, long.listings, 1000)


def test_scan_loop_sees_what_changes_between_its_pages():
    overlay = overlay_above(names := [b"%d" % number for number in range(100)])
    pages = scan_pages(overlay, b"COUNT", b"3")
    seen = next(pages)
    overlay.underlying.index += 1
    for key in set(names) - set(seen):
        overlay.underlying.delete(key)
    assert [*pages] == [[]]


def test_scan_loop_without_a_count_takes_few_pages():
    pages = [*scan_pages(overlay_above(b"%d" % number for number in range(1000)))]
    assert (len(pages), sum(map(len, pages))) == (8, 1000)


def test_scan_loop_stops_once_a_key_that_it_has_read_changes():
    overlay = overlay_above([b"a"])
    overlay.expect_changes()
    overlay.call([b"GET", b"a"])
    assert overlay.call([b"SCAN", b"0"]) != STALE
    overlay.underlying.index += 1
    overlay.underlying.put(b"a", b"w", 0)
    assert overlay.call([b"SCAN", b"0"]) == STALE


@pytest.fixture
def repeated(monkeypatch):
    """Return a list of the listings that validations have repeated."""
    found, digest_of = [], listings.digest_of
    monkeypatch.setattr(listings, "digest_of", lambda ctx, each: found.append(each) or digest_of(ctx, each))
    return found


@pytest.mark.slow_after_first
@pytest.mark.parametrize("database", [0, SHARDED, REMOTE])
@pytest.mark.parametrize("ending", ["", "redis.call('DEL', 'key1')"])
def test_listing_of_unchanged_keys_is_not_repeated(cluster, repeated, database, ending):
    client = Client(cluster, 2, database)
    client.pipeline(*[f"SET key{number} 1 EX 1000" for number in range(20)])
    cluster.run(50)
    scan_all = SCAN_ALL.replace(", 'TYPE', 'string'", "")
    assert evaluate(client, f"local count = {scan_all} {ending} return count") == 20
    cluster.run(50)
    assert not repeated


@pytest.mark.slow
def test_other_shard_lists_many_keys_in_slices(cluster, monkeypatch):
    client, long_reads, begin = Client(cluster, 2, REMOTE), [], StateMachine.begin_long_read
    monkeypatch.setattr(
        StateMachine, "begin_long_read", lambda *args: long_reads.append(args[1][0]) or begin(*args)
    )
    assert call(client, ("MSET", *[word for number in range(9000) for word in (number, 1)])) == OK
    assert call(client, ("SELECT", 0)) == OK
    text = f"redis.call('SELECT', {REMOTE}) return #redis.call('KEYS', '*7')"
    assert evaluate(client, text) == 900
    assert long_reads == [b"COMITY.LIST"]


WRITES = (
    "SET {} w", "SET {} w KEEPTTL", "SET {} w PXAT 1005", "PEXPIREAT {} 1005", "PEXPIREAT {} 2000",
    "PERSIST {}", "PEXPIREAT {} 1", "DEL {}", "RENAME {} {}", "SADD {} m", "SREM {} m", "SUNIONSTORE {} {}",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), (b"TYPE", b"string")])
def test_stamp_never_changes_the_outcome_of_a_validation(options, repeated):
    def write(state, random):
        state.index += 1
        command = random.choice(WRITES).format(random.randrange(45), random.randrange(45))
        execution.execute(state, command.encode().split())

    spared = 0
    for seed in range(300):
        random, overlay = Random(seed), overlay_above(b"%d" % number for number in range(40))
        state, overlay.now_ms, overlay.stamps_listings = overlay.underlying, 1010, True
        for _ in range(random.randrange(4)):
            write(state, random)
        for _ in scan_pages(overlay, b"COUNT", b"12", *options):
            for _ in range(random.choice((0, 0, 1, 2))):
                write(state, random)
        repeated.clear()
        is_current = are_current(state, overlay.listings, 1010)
        spared += not repeated
        state.format = WITH_KEY_SET_STAMPS - 1
        repeated.clear()
        assert is_current == are_current(state, overlay.listings, 1010), seed
        assert repeated
    assert (spared > 30) == (not options)


def test_key_that_seemed_expired_only_during_a_scan_is_a_conflict():
    overlay = overlay_above(names := [b"%d" % number for number in range(100)])
    state, overlay.now_ms, overlay.stamps_listings = overlay.underlying, 1010, True
    pages = scan_pages(overlay, b"COUNT", b"3")
    key = min(set(names) - set(next(pages)))
    state.index += 1
    state.put(key, b"v", 1005)
    assert not any(key in keys for keys in pages)
    state.index += 1
    state.put(key, b"v", 0)
    assert not are_current(state, overlay.listings, 1010)


def test_listed_keys_have_a_stamp_only_from_its_format_on():
    state, command = overlay_above([b"a"]).underlying, encode_list_keys(100, 0, Listing(b"*", 1000))
    view = KeysView(state, None)
    assert decode_listed_keys(listings.list_keys(view, command)).stamp == state.key_set().stamp
    state.format = WITH_KEY_SET_STAMPS - 1
    assert listings.list_keys(state, command).endswith(b"a\r\n")
