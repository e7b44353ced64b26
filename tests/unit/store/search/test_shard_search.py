"""The cost and the limits of a shard's search, and how it fits in with other reads."""

import struct

import pytest
from tests.support.search_shards import Shards, search_words
from tests.support.state_machines import START_MS, Log, Replica, words

from comity.store.errors import CommandError
from comity.store.limits import ELEMENTS_SETTING, ReplicatedLimits, StoreLimits
from comity.store.machine import indexer
from comity.store.machine.access_tracker import used_keys
from comity.store.search.activation import configure_command
from comity.store.search.limits import MAX_RETURNED_PATH_BYTES
from comity.store.search.pages import State, decode_counts, decode_page
from comity.store.search.shard_search import info_command, search_command
from comity.store.state.txn_table import WHOLE_GROUP, PreparedTxn
from comity.store.types.json import path_syntax, paths
from comity.store.values.rows import Rows

SCHEMA = (
    "SCHEMA id TAG all TAG half TAG n NUMERIC text TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
)
PARAMS = [b"PARAMS", b"2", b"origin", struct.pack("<f", 0)]


def filled(count, limits=None):
    shards = Shards(SCHEMA, limits=limits)
    template = "HSET k{0:06} id id{0:06} all {1} half h{2} n {0} text common,word{0} v"
    commands = [
        [*words(template.format(n, "no" if n == 77 else "yes", n % 2)), struct.pack("<f", n)]
        for n in range(count)
    ]
    for start in range(0, count, 500):
        shards.write(commands[start : start + 500])
    return shards


@pytest.fixture(scope="module")
def small_and_large():
    return filled(1000), filled(10_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "options"),
    [
        ("@id:{id000005}", ""),
        ("@all:{yes} @half:{h1} @id:{id000005}", ""),
        ("@id:{id000005} | @n:[20 25] | (@half:{h1} word7)", "SORTBY text"),
        ("@id:{id00001*} -@half:{h1} @n:[0 +inf]", "SORTBY n DESC"),
        ("-(@half:{h1} | -@n:[10 20])", ""),
        ("@n:[10 20] (@half:{h1} | -@text:*mon) @id:{*id*}", ""),
        ('"common word9"', ""),
        ("-@all:{yes}", ""),
        ("@half:{h1} -@all:{yes}", ""),
        ("@n:[10 20] @v:[VECTOR_RANGE 1e9 $origin]", ""),
        ("(@n:[10 20])=>[KNN 3 @v $origin]", ""),
        ("@all:{yes}", "INKEYS 2 k000001 k000002"),
        ("*", ""),
        ("*", "LIMIT 0 0"),
        ("@half:{h1}", ""),
        ("-@half:{h1}", ""),
        ("@half:{h1} -@id:{id000005}", ""),
        ("*", "SORTBY n DESC"),
        ("@half:{h1}", "SORTBY n"),
    ],
)
def test_nodes_read_do_not_grow_with_the_index(small_and_large, query, options, monkeypatch):
    loads, load = [], Rows.load

    def counted(rows, number):
        loads[-1] += (node := load(rows, number)).counts is None
        return node

    monkeypatch.setattr(Rows, "load", counted)
    for shards in small_and_large:
        loads.append(0)
        assert shards.search(search_words(query, options, *PARAMS))[0] > 0
    assert loads[1] <= 1.5 * loads[0] + 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "options", "is_long"),
    [
        ("@n:[0 49]", "SORTBY text LIMIT 0 50", False),
        ("@all:{yes}", "SORTBY n", False),
        ("@all:{yes}", "SORTBY text", True),
        ("@id:{*xy}", "", True),
        ("@n:[0 +inf]", "", True),
        ("*", "LIMIT 0 1000", True),
        ("*=>[KNN 1 @v $origin]", "", True),
    ],
)
def test_only_a_long_search_leaves_the_event_loop(small_and_large, query, options, is_long):
    machine = small_and_large[1].machine
    command = search_command(1, search_words(query, options, *PARAMS))
    replies, stop = machine.try_read([command], 2)
    assert (stop is not None, len(replies)) == (is_long, not is_long)
    read = machine.begin_long_read(command, 2)
    read.run(lambda: False)
    machine.end_long_read(read)
    assert [read.reply] == machine.read([command], 2)


@pytest.mark.slow
def test_long_search_stops_when_it_is_unwanted(small_and_large):
    machine, checks = small_and_large[1].machine, iter([False, False, False, True])
    read = machine.begin_long_read(search_command(1, search_words("*", "SORTBY text")), 2)
    read.run(checks.__next__)
    machine.end_long_read(read)
    assert read.reply is None


def test_search_beyond_a_limit_is_rejected():
    limits = StoreLimits(encodings={ELEMENTS_SETTING: 100}, replicated=ReplicatedLimits(answer_bytes=2000))
    machine = filled(300, limits).machine

    def reply(query, options=""):
        return machine.read([search_command(1, search_words(query, options))], 2)[0]

    assert reply("@n:[0 200]").startswith(b"-ERR this search would hold more than 100 keys")
    many_tests = "@n:[0 5] (" + "|".join(f"@id:{{*x{n}}}" for n in range(400)) + ")"
    assert reply(many_tests).startswith(b"-ERR this search would examine too many documents")
    assert reply("*", "LIMIT 0 50").startswith(b"-ERR the results of one shard exceed 2000 bytes")
    assert decode_page(reply("@all:{yes}", "LIMIT 0 50 NOCONTENT")).total == 299


def test_shard_says_whether_it_knows_the_index_and_has_indexed_its_keys(monkeypatch):
    for name in ("STEP_VISITS", "MIN_STEP_VISITS"):
        monkeypatch.setattr(indexer, name, 40)
    replica = Replica(Log())
    replica.run(*[words(f"HSET k{n} n {n}") for n in range(200)])

    def answers():
        page, counts = replica.machine.read([search_command(1, search_words("*")), info_command(1)], 2)
        assert decode_page(page).state is decode_counts(counts).state
        return decode_page(page).state, decode_page(page).total

    assert answers() == (State.UNKNOWN, 0)
    replica.run(configure_command(1, [Shards(SCHEMA).definition]))
    assert answers() == (State.INDEXING, 0)
    while replica.machine.is_indexing:
        replica.run()
    assert answers() == (State.READY, 200)


def test_shard_that_has_given_up_keys_rejects_an_older_route():
    machine = filled(1).machine
    machine.context.frozen_version = 5
    for version, start in (4, b"-MOVED\r\n"), (5, b"$"):
        reads = [search_command(1, search_words("*"), version=version), info_command(1, version=version)]
        assert all(reply.startswith(start) for reply in machine.read(reads, 2))


@pytest.mark.parametrize(
    ("reads", "writes", "is_locked"),
    [([b"k1"], [b"other"], False), ([], [b"other", b"k2"], True), ([], [WHOLE_GROUP], True)],
)
def test_search_reports_the_prepared_writes_to_keys_of_its_index(reads, writes, is_locked):
    machine = Shards("PREFIX 1 k SCHEMA n NUMERIC").machine
    machine.context.txns.prepare((1, 1, 1), PreparedTxn([1, 2], reads, writes, [], 0, 0))
    for ignores in (False, True):
        commands = [
            search_command(1, search_words("*"), ignores_locks=ignores),
            info_command(1, ignores_locks=ignores),
        ]
        page, counts = machine.read(commands, 2)
        expected = (State.LOCKED, [(1, 1, 1)]) if is_locked and not ignores else (State.READY, [])
        for answer in decode_page(page), decode_counts(counts):
            assert (answer.state, answer.transactions) == expected


def test_search_is_no_access_for_eviction():
    assert not list(used_keys([search_command(1, search_words("*")), info_command(1)]))


def test_selective_search_does_not_list_a_backlog_of_expired_keys():
    shards = filled(300, StoreLimits(replicated=ReplicatedLimits(reclaimed_per_entry=1)))
    shards.write([words(f"PEXPIRE k{n:06} 10") for n in range(1, 300)])
    shards.write([], START_MS + 10)
    shards.machine.context.encoding_limits = {ELEMENTS_SETTING: 100}
    assert shards.search(search_words("@n:[0 3]", "NOCONTENT")) == [1, b"k000000"]


def test_costly_paths_on_a_small_document_leave_the_event_loop():
    shards = Shards("ON JSON SCHEMA $.n AS n NUMERIC")
    shards.write([[b"JSON.SET", b"k", b"$", b"[" * 40 + b"]" * 40]])
    for path, is_long in ("$[0]", False), ("$..*..*..*", True):
        _, stop = shards.machine.try_read([search_command(1, search_words("*", f"RETURN 1 {path}"))], 2)
        assert (stop is not None) is is_long


@pytest.fixture
def parsed_paths(monkeypatch):
    """The texts that reach the parser of paths, starting with an empty cache."""
    texts, parse = [], path_syntax.parse_segments
    monkeypatch.setattr(paths, "_cache", paths._Cache())
    monkeypatch.setattr(
        path_syntax, "parse_segments", lambda text, *rest: texts.append(text) or parse(text, *rest)
    )
    return texts


def long_paths(name, count):
    return [f"$.{name}{number}".ljust(1024, "x") for number in range(count)]


def test_paths_of_a_large_index_and_a_large_search_are_parsed_once(parsed_paths):
    indexed, returned = long_paths("i", 120), long_paths("r", MAX_RETURNED_PATH_BYTES // 1024)
    shards = Shards("ON JSON SCHEMA " + " ".join(f"{path} AS f{at} TAG" for at, path in enumerate(indexed)))
    for count in (1, 2, 3):
        shards.write([words(f"JSON.SET k{count} $ {{}}")])
        assert shards.search(search_words("*", f"RETURN {len(returned)} {' '.join(returned)}"))[0] == count
    assert sorted(parsed_paths) == sorted(map(str.encode, indexed + returned))


def test_too_many_returned_paths_are_rejected_before_any_is_parsed(parsed_paths):
    shards, returned = Shards("ON JSON SCHEMA $.n TAG"), long_paths("r", MAX_RETURNED_PATH_BYTES // 1024 + 1)
    with pytest.raises(CommandError, match="paths of RETURN in bytes exceeds the maximum"):
        shards.search(search_words("*", f"RETURN {len(returned)} {' '.join(returned)}"))
    assert parsed_paths == [b"$.n"]


def test_cache_of_paths_is_bounded(parsed_paths):
    texts = [path.encode() for path in long_paths("p", paths.CACHE_BYTES // 1024 + 1)]
    for text in (*texts, texts[-1], texts[0]):
        paths.parse(text)
    assert parsed_paths == [*texts, texts[0]]
