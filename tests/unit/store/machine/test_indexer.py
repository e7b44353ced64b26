"""How a group adopts search indexes, indexes its existing keys, and bounds and stores that work."""

import gc
import weakref

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.commands.transactions import encode_exec
from comity.store.engines import layout
from comity.store.feed import records
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine import deferred_indexing, indexer
from comity.store.machine.state_machine import AT_ONCE_MS
from comity.store.old_formats import WITH_DEFERRED_INDEXING, WITH_SEARCH
from comity.store.search import upkeep
from comity.store.search.activation import CONFIGURE, configure_command
from comity.store.state.change_feed import UNWATCHED, ChangeFeed
from comity.store.state.index_definition import Definition, Field, VectorSpace
from comity.store.values.tree import Tree

FIELDS = (
    Field(b"text", b"text", "TEXT"),
    Field(b"n", b"n", "NUMERIC"),
    Field(b"v", b"v", "VECTOR", vectors=VectorSpace("FLAT", "FLOAT32", 1, "L2")),
)


def configure(version, *numbers):
    return configure_command(
        version, [Definition(n, b"i%d" % n, "HASH", (b"doc:",), FIELDS) for n in numbers]
    )


def documents(count):
    return [words(f"HSET doc:{number} text word{number} n {number}") for number in range(count)]


def indexed(limits=None):
    replica = Replica(Log(), limits=limits)
    assert replica.run(configure(1, 1)) == [b"+OK\r\n"]
    return replica


def index_of(replica, number=1):
    return replica.machine.context.search_indexes[number]


def tick(replica):
    replica.log.propose()
    replica.catch_up()


def restart(replica):
    replica.flush()
    replica.sync()
    replica.crash()


def stored_families(replica):
    replica.flush()
    return [key[layout.PREFIX_BYTES] for key, _ in replica.engine.scan(*layout.ALL_GROUPS)]


def test_an_older_set_of_indexes_is_ignored_even_after_all_were_dropped():
    replica = indexed()
    replica.run(configure(3, 1, 3), configure(2, 1, 2))
    assert (replica.machine.search_version, [*replica.machine.context.search_indexes]) == (3, [1, 3])
    replica.run(configure(4))
    restart(replica)
    replica.run(configure(3, 1, 3))
    assert (replica.machine.search_version, replica.machine.context.search_indexes) == (4, {})
    assert replica.machine.context.changes is UNWATCHED


def test_malformed_definitions_and_older_formats_change_nothing():
    replica = indexed()
    for args in ([b"2", b"junk"], [b"-1", b"\x90"], [b"x", b"\x90"], configure(2, -1)[1:]):
        assert replica.run([CONFIGURE, *args])[0].startswith(b"-ERR")
    replica.log.format = WITH_SEARCH - 1
    assert replica.run(configure(2))[0].startswith(b"-")
    assert (replica.machine.search_version, [*replica.machine.context.search_indexes]) == (1, [1])


def test_existing_keys_are_indexed_in_steps_that_survive_restarts(monkeypatch):
    monkeypatch.setattr(indexer, "STEP_VISITS", 1000)
    replica = Replica(Log())
    replica.run(*documents(300), words("HSET other n 1"), words("SET doc:string 1"), configure(1, 1))
    shares = []
    while replica.machine.is_indexing:
        assert replica.machine.next_expiry_ms() == AT_ONCE_MS
        assert replica.machine.next_expiry_ms(counts_indexing=False) is None
        shares.append(index_of(replica).progress)
        restart(replica)
        tick(replica)
    assert 5 < len(shares) < 20
    assert shares == sorted(set(shares))
    assert (index_of(replica).progress, len(index_of(replica).documents)) == (1, 300)
    assert replica.machine.next_expiry_ms() is None


@pytest.mark.slow
def test_entries_with_commands_take_small_steps_and_finish_every_index():
    replica = Replica(Log())
    replica.run(*documents(1000), configure(1, 1))
    first_step = len(index_of(replica).documents)
    replica.run(words("SET a 1"))
    assert 0 < len(index_of(replica).documents) - first_step < first_step / 10
    replica.run(configure(2, 1, 2))
    while replica.machine.is_indexing:
        replica.run(words("SET a 1"))
    assert [len(index_of(replica, number).documents) for number in (1, 2)] == [1000, 1000]


def test_an_update_writes_only_what_differs(monkeypatch):
    replica, edits = indexed(), []
    replica.run([b"HSET", b"doc:1", b"text", b"red green blue", b"n", b"1", b"v", b"1234"])
    for method in (Tree.add, Tree.put, Tree.drop):

        def edit(tree, *args, original=method):
            if tree in index_of(replica).trees:
                edits.append((original.__name__, index_of(replica).trees.index(tree)))
            return original(tree, *args)

        monkeypatch.setattr(Tree, method.__name__, edit)
    replica.run(words("HSET doc:1 unindexed 1 v 1234"))
    assert not edits
    replica.run([b"HSET", b"doc:1", b"text", b"blue yellow red"])
    assert edits == [("put", 1), ("drop", 0), ("add", 0)]


@pytest.mark.parametrize("removal", [words("FLUSHALL"), configure(2), configure(2, 2)])
def test_the_weight_and_the_rows_of_an_index_go_with_it(removal):
    replica, plain = indexed(), Replica(Log())
    for each in (replica, plain):
        each.run(*documents(300))
    restart(replica)
    assert replica.machine.context.weight == plain.machine.context.weight + index_of(replica).weight
    assert index_of(replica).weight > 900 * 80
    assert layout.FAMILY_ROWS in stored_families(replica)
    replica.run([b"DEL", *(args[1] for args in documents(10))])
    replica.run(removal, [b"DEL", *(args[1] for args in documents(300))])
    assert replica.machine.context.weight == 0
    assert layout.FAMILY_ROWS not in stored_families(replica)
    assert stored_families(replica).count(layout.FAMILY_SEARCH) == 1 + (removal != configure(2))


def test_indexing_counts_toward_the_budget_of_an_entry_but_does_not_split_a_transaction():
    replica = indexed(StoreLimits(replicated=ReplicatedLimits(visited_per_entry=1000)))
    executed = len(replica.run(*documents(200)))
    assert len(index_of(replica).documents) == executed < 100
    replica = indexed(StoreLimits(replicated=ReplicatedLimits(visited_per_entry=1000)))
    assert len(replica.run(encode_exec([], documents(200)), words("SET a 1"))) == 1
    assert len(index_of(replica).documents) == 200


def test_work_on_large_indexed_values_is_announced_in_advance_where_it_cannot_be_deferred():
    replica, reports = indexed(), []
    replica.log.format = WITH_DEFERRED_INDEXING - 1
    replica.run([b"HSET", b"doc:0", b"text", b"word " * 10_000])
    replica.machine.on_progress = reports.append
    replica.run(*[[b"COPY", b"doc:0", b"doc:%d" % number] for number in range(1, 6)])
    assert len([elements for elements in reports if elements > 3000]) == 5
    reports.clear()
    replica.run(words("DEL doc:1"), [b"HSET", b"doc:9", b"unindexed", bytes(50_000), b"n", b"1"])
    assert len([elements for elements in reports if elements > 3000]) == 1


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("on", "field", "write"),
    [
        ("HASH", Field(b"t", b"t", "TEXT"), [b"HSET", b"t", b"word " * 3000]),
        ("HASH", Field(b"t", b"t", "TAG", b","), [b"HSET", b"t", b"tag," * 4000]),
        ("JSON", Field(b"$.n", b"n", "NUMERIC"), [b"JSON.SET", b"$", b'{"n":[%b1]}' % (b"1," * 2000)]),
        ("JSON", Field(b"$.n", b"n", "NUMERIC"), [b"JSON.SET", b"$", b'{"n":1,"t":"%b"}' % (b"x" * 100_000)]),
        ("JSON", Field(b"$..*..*..*..x", b"x", "TAG"), [b"JSON.SET", b"$", b"[" * 40 + b"]" * 40]),
    ],
)
@pytest.mark.parametrize("is_older", [False, True])
def test_a_costly_document_is_left_to_the_next_entry_even_after_a_restart(on, field, write, is_older):
    replica = Replica(Log())
    commands = [
        configure_command(1, [Definition(1, b"i", on, (b"",), (field,))]),
        [write[0], b"k", *write[1:]],
    ]
    for args in reversed(commands) if is_older else commands:
        replica.run(args)
    restart(replica)
    assert (len(index_of(replica).documents), replica.machine.next_expiry_ms()) == (0, AT_ONCE_MS)
    tick(replica)
    restart(replica)
    assert len(index_of(replica).documents) + len(index_of(replica).failed) == 1
    assert replica.machine.next_expiry_ms() is None


def test_indexes_share_the_analysis_of_a_deferred_document_across_steps(monkeypatch):
    monkeypatch.setattr(deferred_indexing, "DEFERRED_STEP_VISITS", 1)
    monkeypatch.setattr(indexer, "INLINE_VISITS", 0)
    replica, stemmed = Replica(Log()), []
    monkeypatch.setattr(upkeep, "stem_of", lambda _, word: stemmed.append(word) or word)
    schemas = [Definition(n, b"i", "HASH", (b"",), FIELDS[: 1 + n // 2], analysis="redis") for n in range(4)]
    replica.run(configure_command(1, schemas))
    replica.run([b"HSET", b"k", b"text", b"some games"])
    for count in range(1, 5):
        tick(replica)
        assert sum(len(index_of(replica, n).documents) for n in range(4)) == count
    assert stemmed == [b"some", b"games"]


@pytest.mark.parametrize(
    ("limit", "value"), [("MAX_DOCUMENT_TERMS", 3), ("MAX_DOCUMENT_KEY_BYTES", 15), ("MAX_TERM_BYTES", 2)]
)
def test_a_document_past_a_limit_is_a_failure_until_it_shrinks(monkeypatch, limit, value):
    monkeypatch.setattr(upkeep, limit, value)
    replica = indexed()
    for text, sizes in ((b"a b cc", [3, 1, 0, 1]), (b"a b c ddd", [0, 0, 1, 0]), (b"d", [1, 1, 0, 1])):
        replica.run([b"HSET", b"doc:1", b"text", text, b"v", b"1234"])
        assert [len(tree) for tree in index_of(replica).trees] == sizes


def test_an_exception_in_reading_a_document_is_a_failure_unless_it_is_local(monkeypatch):
    def fail(*_):
        raise error

    replica, error = indexed(), ZeroDivisionError()
    replica.run(*documents(2))
    monkeypatch.setattr(upkeep, "extract_from", fail)
    assert replica.run(words("HSET doc:1 n 5")) == [b":0\r\n"]
    assert [len(tree) for tree in index_of(replica).trees] == [2, 1, 1, 0]
    assert replica.machine.command_exception_count == 1
    error = MemoryError()
    with pytest.raises(MemoryError):
        replica.run(words("HSET doc:0 n 5"))


@pytest.mark.parametrize("epoch", [0, 1])
def test_listeners_and_the_feed_see_the_same_as_without_an_index(epoch):
    def observed(*numbers):
        replica, local, seen = Replica(Log()), ChangeFeed(), []

        def listen():
            changes = [(args, [*touched]) for args, touched in local.changes_by_command]
            seen.append((changes, local.entry_command_count, local.all_keys_changed))

        local.listen(listen, wanted=True)
        replica.run(
            records.configure_command(records.FeedSettings(1, epoch, 999, 9999)), configure(1, *numbers)
        )
        replica.machine.watch(local)
        for text in (
            "HSET doc:1 n 1; HSET doc:2 n 2; PEXPIRE doc:1 5; COMITY.EVICT doc:2 2",
            "SET a 1; SET b 2; SET c 3",
            "FLUSHALL",
        ):
            replica.run(*map(words, text.split(";")))
            replica.log.now_ms += 10
            local.publish()
        assert (local.expired_keys, local.evicted_keys, local.flushes) == (1, 1, 1)
        return seen, replica.machine.feed.read(records.OLDEST, b"", 100)

    assert observed(1) == observed()


@pytest.mark.parametrize(
    ("on", "fields", "write"),
    [
        ("HASH", FIELDS, [b"HSET", b"text", b"word " * 20_000, b"n", b"no number"]),
        ("JSON", (Field(b"$..*..*..x", b"x", "TAG"),), [b"JSON.SET", b"$", b"[" * 40 + b"]" * 40]),
    ],
)
def test_reading_a_document_counts_even_if_nothing_of_it_is_indexed(on, fields, write):
    replica, count = Replica(Log(format=WITH_DEFERRED_INDEXING - 1)), 8
    replica.run(*[[write[0], b"doc:%d" % number, *write[1:]] for number in range(count)])
    replica.run(configure_command(1, [Definition(1, b"i", on, (b"doc:",), fields)]))
    index = index_of(replica)
    assert 0 < len(index.documents) + len(index.failed) < count
    for _ in range(count):
        tick(replica)
    assert (index.is_complete, len(index.documents) + len(index.failed)) == (True, count)


def test_a_step_and_its_rows_are_freed_without_the_garbage_collector(monkeypatch):
    monkeypatch.setattr(indexer, "INLINE_VISITS", 0)
    replica = indexed()
    replica.run(*documents(1))
    gc.disable()
    try:
        step = weakref.ref(replica.machine.begin_indexing_step())
        step().run()
        step().close()
        tick(replica)
        assert (len(index_of(replica).documents), step()) == (1, None)
    finally:
        gc.enable()
