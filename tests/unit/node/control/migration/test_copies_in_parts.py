"""What a migration divides into several commands or steps arrives whole."""

import pytest
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.node.control.migration import client_export
from comity.store.commands import migration
from comity.store.machine import migration_cursor
from comity.store.sessions.tickets import Attempt, recorded_attempt, store_attempt


@pytest.mark.parametrize("parts_in_time", range(3))
def test_collection_that_expires_between_its_parts_leaves_nothing(parts_in_time, monkeypatch):
    monkeypatch.setattr(migration, "PART_BYTES", 1)
    source, target = Replica(Log(), limits=SMALL), Replica(Log())
    source.run(words("RPUSH k" + " element" * 20), words("PEXPIRE k 10"))
    parts = migration.copy_commands(b"k", source.machine.context.cell(b"k"))
    assert len(parts) > 3
    for number, part in enumerate(parts):
        if number == parts_in_time:
            target.log.now_ms += 20
        assert target.run(part) == [b"+OK\r\n"]
    assert target.run(words("EXISTS k")) == [b":0\r\n"]


def test_cursor_returns_a_flushed_change_behind_many_of_other_keyspaces(monkeypatch):
    monkeypatch.setattr(migration_cursor, "MAX_SCANNED", 2)
    source = Replica(Log())
    cursor = migration_cursor.MigrationCursor(source.machine.context, b"k:")
    source.machine.migration_cursors.append(cursor)
    found = cursor.next(9)
    source.run(words("MSET a 1 b 1 c 1 d 1 e 1 k:last 1"))
    source.flush()
    while not cursor.is_drained:
        found += cursor.next(9)
    assert [key for key, _ in found] == [b"k:last"]


def test_tickets_with_large_replies_are_exported_in_bounded_commands(monkeypatch):
    monkeypatch.setattr(client_export, "TICKET_BYTES_PER_COMMAND", 3000)
    source, target = Replica(Log()).machine.context.clients, Replica(Log())
    attempts = {b"proxy:%d" % number: Attempt([b"%d" % number * 2000]) for number in range(7)}
    for channel, attempt in attempts.items():
        store_attempt(source, channel, 1, attempt, target.log.now_ms)
    for command in client_export.ClientExport(b"").commands(source):
        assert len(command[1]) < 5000
        target.run(command)
    copied = target.machine.context.clients
    assert {channel: recorded_attempt(copied, channel, 1) for channel in attempts} == attempts


def test_read_for_another_shard_is_refused_at_the_key_that_exceeds_its_limit():
    source = Replica(Log())
    source.run([b"MSET", b"a", bytes(3000), b"b", bytes(3000)])
    (reply,) = source.run([migration.READ_KEYS, *words("5000 0 a b")])
    assert reply.startswith(b"-ERR 'b' makes it more than the 5000 bytes")
