"""A stored digest depends on all replicated content, and on nothing about how it is stored."""

import random

import msgspec
import pytest
from tests.support.state_machines import Log, Replica, words

from comity.security.ciphers import Cipher
from comity.store.engines import layout
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.memory import MemoryEngine
from comity.store.feed.records import FeedSettings, configure_command
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.machine.stored_digest import CONTENT_BY_FAMILY, COVERED_INDIRECTLY, StoredDigest
from comity.store.search import activation
from comity.store.state.index_definition import Definition, Field, VectorSpace
from comity.store.state.index_set import DEFERRED_KEY, VERSION_KEY
from comity.store.values.records import EXPIRES, STRING

NUMBERS = " ".join(map(str, range(400)))
COMMANDS = [
    *("SET string value", "SET expiring value EX 1000", "SET gone value", "DEL gone"),
    *(f"{name} {name} {NUMBERS}" for name in ("RPUSH", "SADD", "HSET", "ZADD")),
    *("HEXPIRE HSET 1000 FIELDS 1 2", "XADD stream 1-1 field value", "XGROUP CREATE stream group 0"),
    "CLIENT ONCE client 1 INCR counter",
]


def stored(engine, inline_entries=128, flushes_often=False):
    log = Log()
    log.commands(configure_command(FeedSettings(1, 1, 1000, 1 << 20)))
    index = Definition(1, b"index", "HASH", (b"",), (Field(b"0", b"number", "NUMERIC"),))
    log.commands(activation.configure_command(1, [index]))
    for command in COMMANDS:
        log.commands(words(command))
    machine = StateMachine(7, engine, ordered=True)
    machine.context.rows.set_inline_limit(inline_entries)
    for index, entry in enumerate(log.entries, 1):
        (answer,) = machine.apply(index, 1, entry[-1])
        assert not answer.replies[0].startswith(b"-")
        if flushes_often or index == len(log.entries):
            job = machine.begin_flush()
            job.run()
            machine.end_flush(job)
    return engine


def digest_of(engine):
    digest = StoredDigest(engine, 7)
    for _ in digest.slices():
        pass
    return digest.digest


def test_every_family_is_covered():
    families = {number for name, number in vars(layout).items() if name.startswith("FAMILY_")}
    families.remove(layout.FAMILY_BACKLOG)  # It is no part of the state, and differs between replicas.
    assert families == CONTENT_BY_FAMILY.keys() | COVERED_INDIRECTLY


def test_tree_shapes_flushes_and_encryption_do_not_matter():
    encrypted = EncryptedEngine(MemoryEngine(), Cipher({1: bytes(32)}, bytes(64), bytes(8)))
    assert (
        digest_of(stored(MemoryEngine()))
        == digest_of(stored(MemoryEngine(), inline_entries=16))
        == digest_of(stored(encrypted, flushes_often=True))
    )


def test_replies_that_format_1_has_stored_for_an_origin_do_not_matter():
    engine = stored(MemoryEngine())
    intact = digest_of(engine)
    family = layout.family_prefix(StoredDigest(engine, 7)._prefix, layout.FAMILY_ORIGINS)
    ((key, record),) = engine.scan(family, layout.prefix_end(family))
    engine.write([(key, msgspec.msgpack.encode([*msgspec.msgpack.decode(record), {3: [b"+OK\r\n"]}]))])
    assert digest_of(engine) == intact


@pytest.mark.parametrize("family", sorted(CONTENT_BY_FAMILY))
def test_a_lost_record_changes_the_digest(family):
    engine = stored(MemoryEngine())
    intact = digest_of(engine)
    key = next(key for key, _ in engine.scan(*layout.ALL_GROUPS) if key[layout.PREFIX_BYTES] == family)
    engine.write([(key, None)])
    assert digest_of(engine) != intact


def test_a_changed_element_in_any_row_changes_the_digest():
    engine = stored(MemoryEngine())
    intact = digest_of(engine)
    rows = [
        row for row in engine.scan(*layout.ALL_GROUPS) if row[0][layout.PREFIX_BYTES] == layout.FAMILY_ROWS
    ]
    rows = [(key, data) for key, data in rows if b"399" in data]
    assert len(rows) >= 4
    for key, data in rows:
        engine.write([(key, data.replace(b"399", b"39x"))])
        assert digest_of(engine) != intact
        engine.write([(key, data)])


def randomly_stored(rng):
    """Return an engine with records of every family, and an index with entries in each of its trees."""
    limits = StoreLimits(replicated=ReplicatedLimits(node_entries=rng.choice([4, 6, 8])))
    replica = Replica(Log(), limits=limits, ordered=True)
    fields = (
        Field(b"n", b"n", "NUMERIC"),
        Field(b"t", b"t", rng.choice(["TAG", "TEXT"])),
        Field(b"v", b"v", "VECTOR", vectors=VectorSpace("FLAT", "FLOAT32", 1, "L2")),
    )
    index = Definition(1, b"index", "HASH", (b"doc",), fields, keeps_statistics=True)
    replica.run(configure_command(FeedSettings(1, 1, 1000, 1 << 20)))
    replica.run(activation.configure_command(1, [index]))
    commands = [command for command in COMMANDS if NUMBERS not in command]
    for name in ("RPUSH", "SADD", "HSET", "ZADD"):
        numbers = rng.sample(range(1000), 2 * rng.randint(1, 12))
        commands.insert(0, f"{name} {name} 1 1 2 2 {' '.join(map(str, numbers))}")
    commands += [
        f"HSET doc{number} n {rng.randrange(99)} t w{rng.randrange(5)} v {1000 + number}"
        for number in range(rng.randint(5, 10))
    ]
    commands += [f"HSET doc-failed{number} n text" for number in range(rng.randint(1, 6))]
    assert not any(reply.startswith(b"-") for reply in replica.run(*map(words, commands)))
    replica.flush()
    return replica.engine


def flipped(rng, data):
    at = rng.randrange(len(data))
    return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]


def changed_nodes(rng, node):
    """Yield a stored node without one of its entries, and a leaf also with another key or value."""
    keys, values, counts = node
    if counts is not None:
        yield keys[:-1], values[:-1], counts[:-1]
        return
    at = rng.randrange(len(keys or values))
    yield keys[:at] + keys[at + 1 :], values[:at] + values[at + 1 :], None
    for side, items in enumerate((keys, values)):
        if items:
            other = flipped(rng, items[at] or b"?") if isinstance(items[at], bytes) else b"other"
            yield *node[:side], [*items[:at], other, *items[at + 1 :]], *node[side + 1 :]


def damaged(rng, key, record):
    """Yield replacements for a record, each with other content. None stands for its loss."""
    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    family, name = key[layout.PREFIX_BYTES], key[layout.PREFIX_BYTES + 1 :]
    yield None
    if family == layout.FAMILY_ROWS:
        yield from map(encode, changed_nodes(rng, decode(record)))
    elif family == layout.FAMILY_ORDER:
        *head, root = decode(record)
        yield from (encode([*head, node]) for node in changed_nodes(rng, root))
    elif family == layout.FAMILY_SEARCH and name not in (VERSION_KEY, DEFERRED_KEY):
        stored = decode(record)
        definition, roots = stored[0], stored[5]
        changes = [(0, [definition[0] + 1, *definition[1:]]), (1, rng.getrandbits(64))]
        for at, root in enumerate(roots):
            changes += [(5, [*roots[:at], node, *roots[at + 1 :]]) for node in changed_nodes(rng, root)]
        for root, unmoved_from in stored[7:]:
            changes += [
                (7, [root, b"doc"]),
                *((7, [node, unmoved_from]) for node in changed_nodes(rng, root)),
            ]
        yield from (encode([*stored[:at], other, *stored[at + 1 :]]) for at, other in changes)
    elif family == layout.FAMILY_CELLS:
        yield record[:1] + flipped(rng, record[1:9]) + record[9:]
        if record[0] % EXPIRES == STRING:
            yield record[:9] + flipped(rng, record[9:])
    elif family not in (layout.FAMILY_CLIENTS, layout.FAMILY_ORIGINS):
        yield flipped(rng, record or b"?")


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(4))
def test_random_damage_to_any_record_is_noticed(seed):
    rng = random.Random(seed)
    engine = randomly_stored(rng)
    intact, families = digest_of(engine), {*CONTENT_BY_FAMILY, layout.FAMILY_ROWS}
    records = [each for each in engine.scan(*layout.ALL_GROUPS) if each[0][layout.PREFIX_BYTES] in families]
    assert {key[layout.PREFIX_BYTES] for key, _ in records} == families
    for key, record in records:
        for replacement in damaged(rng, key, record):
            engine.write([(key, replacement)])
            try:
                found = digest_of(engine)
            except LookupError, AssertionError:  # A broken tree, which a scrub reports as damage.
                assert key[layout.PREFIX_BYTES] in (
                    layout.FAMILY_ROWS,
                    layout.FAMILY_ORDER,
                    layout.FAMILY_SEARCH,
                )
            else:
                assert found != intact, (key, record, replacement)
        engine.write([(key, record)])
    assert digest_of(engine) == intact
