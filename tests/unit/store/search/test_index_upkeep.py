"""Whatever changes the keys, an index equals one built from scratch, and is the same on all replicas."""

import json
import struct

import pytest
from tests.support.generated_logs import Workload, disturb
from tests.support.state_machines import Log, Replica

from comity.replica import SeededRng
from comity.store.commands.migration import copy_commands
from comity.store.commands.patches import PatchSender
from comity.store.commands.transfers import DEPART, with_event
from comity.store.engines import layout
from comity.store.feed import records
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine import deferred_indexing, indexer
from comity.store.machine.stored_digest import StoredDigest
from comity.store.search import upkeep
from comity.store.search.activation import configure_command
from comity.store.search.extraction import covers, extract
from comity.store.search.ranking.frequencies import frequencies_of, text_weights
from comity.store.search.terms import prefixes_of
from comity.store.state.change_feed import ChangeFeed
from comity.store.state.index_definition import Definition, Field, VectorSpace
from comity.store.state.shard_index import Indexed, decode_indexed
from comity.store.state.view import KeysView
from comity.store.values.rows import encode

REPLICATED = ReplicatedLimits(reclaimed_per_entry=1, node_entries=4, visited_per_entry=400)
KEYS = [b"%c%d" % (letter, number) for letter in b"hjs" for number in range(6)]
WORDS = ("red", "green", "blue", "a\0b", "", "x" * 200, "one two three four five six seven eight nine")


def definition(number, on, prefixes):
    at = b"$." if on == "JSON" else b""
    fields = (
        Field(at + b"a", b"a", "TAG", b",", indexes_missing=True, indexes_empty=True),
        Field(at + b"b", b"b", "TEXT"),
        Field(at + b"n", b"n", "NUMERIC", indexes_missing=True),
        Field(at + b"v", b"v", "VECTOR", vectors=VectorSpace("FLAT", "FLOAT32", 2, "L2")),
    )
    return Definition(number, b"index%d" % number, on, prefixes, fields)


class DocumentWorkload(Workload):
    """Mixes the writes of documents, and changes to the set of indexes, into the generated commands."""

    def __init__(self, random, replica):
        super().__init__(random, replica)
        self.version, self.definitions = 0, []

    def key(self):
        return self.random.pick(KEYS) if self.random.chance(0.8) else super().key()

    def fields(self):
        random = self.random
        fields = {
            "a": ",".join(random.shuffled(list(WORDS))[: random.below(3)]),
            "b": " ".join(random.shuffled(list(WORDS))[: random.below(4)]),
            "n": "not a number" if random.chance(0.1) else random.between(-3, 3),
            "v": [random.below(3), 1.5] if random.chance(0.9) else [1],
            "other": random.below(9),
            "more": 1,
        }
        return {name: value for name, value in fields.items() if random.chance(0.7)} or fields

    def hash_fields(self):
        return [
            struct.pack(f"<{len(word)}f", *word) if isinstance(word, list) else str(word).encode()
            for pair in self.fields().items()
            for word in pair
        ]

    def command(self):
        random, key, context = self.random, self.key(), self.replica.machine.context
        if random.chance(0.25):
            return super().command()
        if random.chance(0.4):
            if key.startswith(b"j"):
                return [b"JSON.SET", key, b"$", json.dumps(self.fields()).encode()]
            return [b"HSET", key, *self.hash_fields()]
        field, ttl = random.pick((b"a", b"b", b"n", b"v")), b"%d" % random.between(1, 60)
        dump = self.replica.machine.read([[b"DUMP", self.key()]], 2)[0].partition(b"\r\n")[2][:-2]
        return random.pick(
            [
                [random.pick((b"DEL", b"UNLINK", b"PERSIST", b"COMITY.GONE")), key],
                [b"PEXPIRE", key, ttl],
                [random.pick((b"RENAME", b"RENAMENX")), key, self.key()],
                [b"COPY", key, self.key(), b"REPLACE"],
                [b"RESTORE", key, random.pick((b"0", ttl)), dump, b"REPLACE"],
                [b"SUNIONSTORE", key, self.key()],
                [b"HDEL", key, field, b"other"],
                [b"HGETDEL", key, b"FIELDS", b"1", field],
                [b"HINCRBY", key, b"n", b"1"],
                [b"HPEXPIRE", key, ttl, b"FIELDS", b"2", field, b"more"],
                [b"HPERSIST", key, b"FIELDS", b"1", field],
                [b"HSETEX", key, b"PX", ttl, b"FIELDS", b"1", field, b"red"],
                [b"HGETEX", key, b"PXAT", b"%d" % (context.now_ms + int(ttl) - 9), b"FIELDS", b"1", field],
                [b"JSON.NUMINCRBY", key, b"$.n", b"1"],
                [b"JSON.DEL", key, b"$." + field],
                [b"JSON.MERGE", key, b"$", json.dumps(self.fields()).encode()],
                [b"JSON.STRAPPEND", key, b"$.b", b'" red"'],
                [b"JSON.CLEAR", key],
            ]
        )

    def configuration(self):
        random = self.random
        self.version += 1
        prefixes = random.pick(((b"",), (b"h", b"j1"), (b"j", b"s")))
        created = definition(self.version, random.pick(("HASH", "HASH", "JSON")), prefixes)
        self.definitions = [*(each for each in self.definitions[-2:] if random.chance(0.8)), created]
        return configure_command(self.version, self.definitions if random.chance(0.95) else [])

    def batch(self):
        random, key = self.random, self.key()
        cell = self.replica.machine.context.cell(self.key())
        if not self.version or random.chance(0.05):
            return random.shuffled([self.configuration(), self.command(), self.command()])
        if random.chance(0.02):
            epoch = random.below(2) * len(self.log.entries)
            return [records.configure_command(records.FeedSettings(len(self.log.entries), epoch, 99, 999))]
        if random.chance(0.05):
            return random.pick((copy_commands(key, cell), [[DEPART, key]]))
        if cell and not isinstance(cell[0], bytes) and random.chance(0.05):
            return with_event(copy_commands(key, cell), b"move_to")
        if cell and not isinstance(cell[0], bytes) and random.chance(0.05):
            return list(PatchSender(cell[0], copied=False).commands(key, cell[0], 1))
        if random.chance(0.05):
            return [self.command() for _ in range(20)]
        return super().batch()


def contents(index):
    """Return the entries of each tree of an index."""
    documents, failed, vectors = index.documents, index.failed, index.vectors.values()
    words = [] if index.words is None else index.words.span_keys()
    decoded = [
        dict(zip(tree.span_keys(), map(decode_indexed, tree.span_values()), strict=True))
        for tree in (documents, failed)
    ]
    by_key = [dict(zip(tree.span_keys(), tree.span_values(), strict=True)) for tree in vectors]
    return sorted(index.terms.span_keys() + words), *decoded, *by_key


def built_from_scratch(context, index):
    """Return the `contents` that the keys call for. An incomplete index may lack those it has not reached."""
    terms, documents, failed, vectors = [], {}, {}, {}
    length = 0
    for place, (value, _, expires_ms) in context.walk():
        key = place[layout.HASH_BYTES :]
        is_reached = index.is_complete or int.from_bytes(place[: layout.HASH_BYTES]) < index.next_position
        if not covers(index.definition, key, value):
            continue
        if not (is_reached or key in index.documents or key in index.failed):
            continue
        indexed = Indexed(expires_ms, value.metadata or 0 if value.kind.has_field_ttls else 0, [], [])
        if found := extract(index.definition, value, 0):
            *others, vector = found.values
            indexed.values = [*others, vector and b""]
            indexed.sort_values = [
                True if isinstance(each, bytes) and len(each) > 128 else each for each in found.sort_values
            ]
            if vector:
                vectors[key] = vector
        (documents if found else failed)[key] = indexed
        terms += [prefix + key for prefix in prefixes_of(index.definition, indexed)]
        frequencies = frequencies_of(text_weights(index.definition), indexed.values)
        terms += [prefix + key for prefix in frequencies.prefixes()]
        length += frequencies.length
    assert index.total_length == length
    return sorted(terms), documents, failed, vectors


def all_contents(context):
    return {number: contents(index) for number, index in context.search_indexes.items()}


def stored_digest(replica):
    replica.flush()
    digest = StoredDigest(replica.engine, 7)
    for _ in digest.slices():
        pass
    return digest.digest


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize(
    "seed",
    [0, *(pytest.param(n, marks=pytest.mark.slow if n < 12 else pytest.mark.soak) for n in range(1, 200))],
)
def test_indexes_follow_all_changes_on_all_replicas(seed, monkeypatch):
    random, log = SeededRng(seed, "indexes"), Log()
    monkeypatch.setattr(indexer, "STEP_VISITS", random.pick((1, 60)))
    monkeypatch.setattr(indexer, "KEYS_PER_UPDATE", random.pick((1, 3, 16)))
    monkeypatch.setattr(upkeep, "MAX_PENDING_TERMS", random.pick((10, 1000)))
    deferrals = SeededRng(seed, "deferrals")
    if defers := seed % 2 == 0:
        monkeypatch.setattr(indexer, "INLINE_VISITS", deferrals.pick((30, 100)))
        monkeypatch.setattr(deferred_indexing, "DEFERRED_STEP_VISITS", deferrals.pick((1, 60, 1000)))
    plain = Replica(log, limits=StoreLimits(replicated=REPLICATED))
    other = Replica(log, limits=StoreLimits(cache_bytes=300, replicated=REPLICATED))
    local = ChangeFeed()
    workload, job, document_count, view = DocumentWorkload(random, plain), None, 0, None
    lag_count = 0
    for _ in range(250):
        if plain.machine.indexes_lag and deferrals.chance(0.5):
            log.propose()
        else:
            workload.append()
        local.listen(list, wanted=random.chance(0.5))
        other.machine.watch(local)
        assert [len(each.replies) for entry in plain.catch_up() for each in entry] == [
            len(each.replies) for entry in other.catch_up() for each in entry
        ]
        local.publish()
        context = plain.machine.context
        lag_count += plain.machine.indexes_lag
        for index in () if plain.machine.indexes_lag else context.search_indexes.values():
            assert contents(index) == built_from_scratch(context, index)
            document_count += len(index.documents)
        if view is None:
            view, viewed = KeysView(context, None), all_contents(context)
        elif random.chance(0.2):
            assert all_contents(view) == viewed
            view.close()
            view = None
        # One replica computes its steps in advance, while it flushes, evicts, restarts or is replaced.
        step = other.machine.begin_indexing_step() if other.machine.indexes_lag else None
        job = disturb(random, other, plain, job)
        if step is not None:
            step.run()
            step.close()
        assert other.machine.digest() == plain.machine.digest()
    assert document_count > 50
    assert (lag_count > 5) == defers
    assert plain.machine.command_exception_count == 0
    if job is not None:
        job.run()
        other.machine.end_flush(job)
    log.noop()
    for replica in (plain, other):
        replica.catch_up()
    assert stored_digest(other) == stored_digest(plain)


def test_restart_with_field_ttls_does_not_change_what_later_entries_reclaim():
    log, limits = Log(), StoreLimits(replicated=REPLICATED)
    plain, restarted = Replica(log, limits=limits), Replica(log, limits=limits)
    restarted.run(b"HSETEX h PX 99 FIELDS 1 a b".split())
    restarted.flush()
    restarted.sync()
    restarted.crash()
    transaction = encode(((1, 1, 1), (7, 8)))
    log.commands([b"DEL", b"h"])
    log.commands([b"COMITY.PREPARE", transaction, b"0", encode([]), encode([b"SET k v PX 1".split()])])
    log.now_ms += 5
    log.commands([b"COMITY.DECIDE", transaction, b"1", b"0"])
    assert plain.catch_up()[-1] == restarted.catch_up()[-1]
    assert plain.machine.digest() == restarted.machine.digest()


def test_index_of_format_10_has_the_digests_that_its_release_computes():
    replica = Replica(Log(format=10))
    replica.run(configure_command(1, [definition(1, "HASH", (b"",))]), b"HSET h a x b bikes n 1".split())
    assert (replica.machine.digest().hex()[:16], stored_digest(replica).hex()[:16]) == (
        "7da4c0a45b281b75",
        "98d3fae63402a97c",
    )
