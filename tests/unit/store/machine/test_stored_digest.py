"""A stored digest depends on all replicated content, and on nothing about how it is stored."""

import pytest
from tests.support.state_machines import Log, words

from comity.security.ciphers import Cipher
from comity.store.engines import layout
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.memory import MemoryEngine
from comity.store.feed.records import FeedSettings, configure_command
from comity.store.machine.state_machine import StateMachine
from comity.store.machine.stored_digest import CONTENT_BY_FAMILY, COVERED_INDIRECTLY, StoredDigest
from comity.store.search import activation
from comity.store.state.index_definition import Definition, Field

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
