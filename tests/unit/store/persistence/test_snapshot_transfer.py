"""Snapshot transfer is resumable, sends bounded chunks and installs atomically."""

import struct
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from tests.support.state_machines import Log, Replica, words

from comity.formats.snapshots import decode_chunk, encode_chunk, encode_part
from comity.formats.versions import SUPPORTED
from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.rocksdb import RocksEngine
from comity.store.errors import SnapshotError, StateError
from comity.store.machine.state_machine import StateMachine
from comity.store.persistence.snapshots import IDLE_TIMEOUT_MS, SnapshotChunkData
from comity.store.values import records

Chunks = list[tuple[bytes, SnapshotChunkData]]


@pytest.fixture
def sender() -> Replica:
    replica = Replica(Log())
    replica.log.members(b"the members")
    replica.run(*([b"SET", b"%d" % number, b"x" * 50] for number in range(100)), words("SET t v PX 500"))
    replica.run(words("CLIENT ONCE me 1 INCR n"), words("DEL 7"))
    replica.flush()
    return replica


def chunks_of(replica: Replica, max_bytes: int) -> Chunks:
    chunks: Chunks = []
    cursor, snapshot = b"", 0
    while True:
        chunk = replica.machine.snapshot_chunk(cursor, snapshot, max_bytes)
        assert chunk is not None
        chunks.append((cursor, chunk))
        cursor, snapshot = chunk.next_cursor, chunk.index
        if not cursor:
            return chunks


def stage(replica: Replica, chunks: Chunks) -> None:
    for cursor, chunk in chunks:
        replica.machine.stage_chunk(
            chunk.index, chunk.term, chunk.members, cursor, chunk.next_cursor, chunk.data
        )


def test_installed_snapshot_equals_sender_state(sender: Replica) -> None:
    copy = Replica(Log())
    copy.run(words("SET old v"))
    copy.flush()
    copy.log = sender.log
    copy.copy_from(sender, 500)
    left, right = sender.machine, copy.machine
    assert right.digest() == left.digest()
    assert (right.applied, right.applied_term, right.members) == (
        left.applied,
        left.applied_term,
        b"the members",
    )
    assert right.durable == right.applied
    assert (right.stamp_ms, right.next_expiry_ms()) == (left.stamp_ms, left.next_expiry_ms())
    assert copy.run(words("CLIENT ONCE me 1 INCR n"), words("GET old")) == [b":1\r\n", b"$-1\r\n"]
    sender.catch_up()
    assert right.digest() == left.digest()


def cells_of_format_1(cells):
    return [struct.pack(">BQQ", 0, version, expires_ms) + value for value, version, expires_ms in cells]


def test_old_format_snapshot_is_installed_and_new_writes_use_new_format() -> None:
    sender, copy = Replica(Log(format=1)), Replica(Log())
    sender.run(words("SET a 1"), words("SET b 2 PX 5000"))
    with mock.patch("comity.store.persistence.flush.encode_cells", cells_of_format_1):
        sender.flush(1)
    copy.log = sender.log
    copy.log.format = SUPPORTED.newest
    copy.copy_from(sender, 500)
    assert copy.run(words("SET c 3")) == [b"+OK\r\n"]
    copy.flush()
    again = Replica(copy.log, copy.engine)
    assert again.run(words("MGET a b c")) == [b"*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n"]
    stored = {value[0] for key, value in copy.engine.scan(b"", b"\xff" * 8) if key[6] == layout.FAMILY_CELLS}
    assert stored == {records.KIND_STRING, records.STRING}


def test_replaced_state_is_deleted_although_no_write_follows(sender: Replica) -> None:
    copy = Replica(Log())
    copy.run(words("SET old replaced-value"))
    copy.flush()
    copy.copy_from(sender, 500)
    assert copy.machine.dirty_bytes()
    copy.flush()
    assert not any(b"replaced-value" in value for _, value in copy.engine.scan(b"", b"\xff" * 8))
    assert not copy.machine.dirty_bytes()


def test_replaced_state_is_deleted_by_next_flush(sender: Replica) -> None:
    copy = Replica(Log())
    copy.run(*([b"SET", b"old %d" % number, b"v"] for number in range(50)))
    copy.flush()
    copy.run(words("FLUSHALL"), words("SET old v"))
    copy.log = sender.log
    copy.copy_from(sender, 500)
    copy.run(words("SET a v"))
    sender.catch_up()
    for replica in (copy, sender):
        replica.flush()
    assert len(list(copy.engine.scan(b"", b"\xff" * 8))) == len(list(sender.engine.scan(b"", b"\xff" * 8)))
    assert copy.machine.digest() == sender.machine.digest()


def test_reads_see_old_state_until_install_completes(
    sender: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = Replica(Log())
    copy.run(words("SET old v"))
    copy.flush()
    copy.sync()
    copy.crash()
    stage(copy, chunks_of(sender, 500))
    seen = []
    assert isinstance(copy.engine, MemoryEngine)
    sync = copy.engine.sync

    def reading_meanwhile(self: MemoryEngine) -> None:
        seen.extend(copy.machine.read([words("GET old"), words("DBSIZE")], 2))
        sync()

    monkeypatch.setattr(MemoryEngine, "sync", reading_meanwhile)
    copy.machine.install_staged()
    assert seen == [b"$1\r\nv\r\n", b":1\r\n"]
    assert copy.machine.read([words("EXISTS old")], 2) == [b":0\r\n"]


def test_chunks_stay_close_to_requested_size(sender: Replica) -> None:
    chunks = chunks_of(sender, 1000)
    assert len(chunks) > 5
    assert all(len(chunk.data) < 1100 for _, chunk in chunks[1:])
    assert len({chunk.index for _, chunk in chunks}) == 1
    assert len(chunks_of(sender, 1 << 20)) == 1


@pytest.mark.parametrize("chunk_bytes", [1, 30, 1000, 99_999, 100_000, 1 << 20])
def test_large_value_is_split_across_chunks(chunk_bytes: int) -> None:
    sender = Replica(Log())
    size = 100 * min(chunk_bytes, 1000)
    for key in (b"first", b"second", b"third"):
        sender.run([b"SETRANGE", key, b"%d" % size, key], [b"SET", key + b" is small", b"v"])
    sender.flush()
    chunks = chunks_of(sender, chunk_bytes)
    assert all(len(chunk.data) < chunk_bytes + 100 for _, chunk in chunks[1:])
    copy = Replica(sender.log)
    stage(copy, chunks)
    copy.machine.install_staged()
    assert copy.machine.digest() == sender.machine.digest()


def test_two_concurrent_transfers_resume_inside_a_large_value() -> None:
    sender = Replica(Log())
    sender.run([b"SETRANGE", b"large", b"5000", b"end"], words("SET a v"))
    sender.flush()
    whole = chunks_of(sender, 1000)
    copies = [Replica(sender.log), Replica(sender.log)]
    for copy in copies:
        stage(copy, whole[:1])
    for _ in copies:
        first = sender.machine.snapshot_chunk(b"", 0, 1000)
        assert first == whole[0][1]
    for cursor, chunk in whole[1:]:
        sender.run([b"SETRANGE", b"large", b"10", b"changed meanwhile"])
        sender.flush()
        for copy in copies:
            again = sender.machine.snapshot_chunk(cursor, chunk.index, 1000)
            assert again == chunk
            stage(copy, [(cursor, again)])
    for copy in copies:
        copy.machine.install_staged()
        copy.catch_up()
        assert copy.machine.digest() == sender.machine.digest()


def test_invalid_cursor_returns_no_chunk(sender: Replica) -> None:
    first = sender.machine.snapshot_chunk(b"", 0, 500)
    assert first is not None
    for cursor in (b"\0", b"\0" * 9, b"\0" * 9 + b"no key", b"\0" + b"\xff" * 8 + first.next_cursor):
        assert sender.machine.snapshot_chunk(cursor, first.index, 500) is None


def test_invalid_value_parts_are_rejected_and_transfer_can_restart() -> None:
    sender = Replica(Log())
    sender.run([b"SETRANGE", b"large", b"5000", b"end"], words("SET a v"))
    sender.flush()
    chunks = chunks_of(sender, 1000)
    parts = [position for position, (cursor, _) in enumerate(chunks) if cursor[:1] == b"\0"]
    copy = Replica(Log())
    with pytest.raises(SnapshotError, match="does not follow"):
        stage(copy, [*chunks[: parts[1]], chunks[parts[2]]])
    cursor, second = chunks[parts[1]]
    _, part = decode_chunk(second.data)
    assert part is not None
    for wrong, why in (
        (encode_part(msgspec.structs.replace(part, offset=part.offset + 1)), "is out of order"),
        (encode_part(msgspec.structs.replace(part, key=b"\1other")), "arrived out of order"),
        (encode_part(msgspec.structs.replace(part, data=b"")), "a part has 0 bytes"),
        (encode_chunk([]), "the rest of a value is missing"),
    ):
        stage(copy, chunks[: parts[1]])
        with pytest.raises(SnapshotError, match=why):
            copy.machine.stage_chunk(second.index, 1, b"", cursor, second.next_cursor, wrong)
    stage(copy, chunks)
    copy.machine.install_staged()
    assert copy.machine.digest() == sender.machine.digest()


def test_transfer_is_unaffected_by_later_writes_and_flushes(sender: Replica) -> None:
    index = sender.machine.flushed
    first = sender.machine.snapshot_chunk(b"", 0, 500)
    assert first is not None
    before = sender.machine.digest()
    sender.run(words("FLUSHALL"), words("SET a v"))
    sender.flush()
    sender.sync()
    rest: Chunks = [(b"", first)]
    while rest[-1][1].next_cursor:
        cursor = rest[-1][1].next_cursor
        chunk = sender.machine.snapshot_chunk(cursor, index, 500)
        assert chunk is not None
        assert chunk.index == index
        rest.append((cursor, chunk))
    copy = Replica(sender.log)
    stage(copy, rest)
    copy.machine.install_staged()
    assert copy.machine.digest() == before
    copy.catch_up()
    assert copy.machine.digest() == sender.machine.digest()


def test_unavailable_snapshot_returns_no_chunk(sender: Replica) -> None:
    assert sender.machine.snapshot_chunk(b"", sender.machine.flushed + 1, 100) is None
    assert sender.machine.snapshot_chunk(b"\x01", 99, 100) is None
    assert StateMachine(1, MemoryEngine()).snapshot_chunk(b"", 0, 100) is None


def test_oldest_snapshot_view_is_evicted_at_the_limit(sender: Replica) -> None:
    transfers = []
    for number in range(4):
        chunk = sender.machine.snapshot_chunk(b"", 0, 100)
        assert chunk is not None
        transfers.append(chunk)
        sender.run([b"SET", b"more", b"%d" % number])
        sender.flush()
    assert sender.machine.stats()["snapshot_views"] == 2
    continued = [sender.machine.snapshot_chunk(chunk.next_cursor, chunk.index, 100) for chunk in transfers]
    assert [chunk is None for chunk in continued] == [True, True, False, False]
    sender.machine.close()
    assert sender.machine.stats()["snapshot_views"] == 0


def test_shared_view_closes_after_last_reader(sender: Replica) -> None:
    first, second = (sender.machine.snapshot_chunk(b"", 0, 3000) for _ in range(2))
    assert first is not None
    assert second is not None
    assert sender.machine.stats()["snapshot_views"] == 1
    for wanted_views in (1, 0):
        chunk = first
        while chunk.next_cursor:
            following = sender.machine.snapshot_chunk(chunk.next_cursor, chunk.index, 3000)
            assert following is not None
            chunk = following
        assert sender.machine.stats()["snapshot_views"] == wanted_views


def test_idle_view_is_closed(sender: Replica) -> None:
    assert sender.machine.snapshot_chunk(b"", 0, 100) is not None
    sender.log.now_ms += IDLE_TIMEOUT_MS + 1
    sender.run(words("SET a v"))
    sender.flush()
    assert sender.machine.stats()["snapshot_views"] == 0


def test_snapshot_cannot_start_during_flush_write(sender: Replica) -> None:
    sender.run(words("SET a v"))
    job = sender.machine.begin_flush()
    assert job is not None
    assert sender.machine.snapshot_chunk(b"", 0, 100) is None
    job.run()
    assert sender.machine.snapshot_chunk(b"", 0, 100) is not None


def test_restarted_transfer_discards_staged_chunks(sender: Replica) -> None:
    copy = Replica(sender.log)
    chunks = chunks_of(sender, 500)
    stage(copy, chunks[:3])
    sender.run(words("FLUSHALL"), words("SET only v"))
    sender.flush()
    stage(copy, chunks_of(sender, 500))
    copy.machine.install_staged()
    assert copy.machine.digest() == sender.machine.digest()


def test_an_unfinished_snapshot_is_cleared_after_a_restart(sender: Replica) -> None:
    copy = Replica(Log())
    copy.run(words("SET mine v"))
    copy.flush()
    stage(copy, chunks_of(sender, 500)[:3])
    copy.sync()
    assert len(list(copy.engine.scan(b"", b"\xff" * 8))) > 5
    copy.crash()
    assert len(list(copy.engine.scan(b"", b"\xff" * 8))) <= 4
    assert copy.machine.read([words("GET mine"), words("DBSIZE")], 2) == [
        b"$4\r\nv\r\n".replace(b"4", b"1"),
        b":1\r\n",
    ]


def test_an_unfinished_snapshot_is_cleared_once_the_log_has_overtaken_it(sender: Replica) -> None:
    copy, chunks = Replica(sender.log), chunks_of(sender, 500)
    stage(copy, chunks[:3])
    copy.catch_up()
    copy.flush()
    assert [*copy.engine.scan(*layout.ALL_GROUPS)] == [*sender.engine.scan(*layout.ALL_GROUPS)]
    with pytest.raises(SnapshotError):
        stage(copy, chunks[3:])


def test_flush_of_a_divergent_history_keeps_the_snapshot_that_will_replace_it(sender: Replica) -> None:
    copy, chunks = Replica(Log()), chunks_of(sender, 500)
    for _ in range(sender.machine.applied + 1):
        copy.run(words("INCR lost"))
    stage(copy, chunks[:3])
    copy.flush()
    stage(copy, chunks[3:])
    copy.machine.install_staged(replaces=True)
    assert copy.machine.digest() == sender.machine.digest()


def test_flushall_and_flushes_do_not_affect_staged_snapshot(sender: Replica) -> None:
    copy = Replica(Log())
    chunks = chunks_of(sender, 500)
    copy.run(words("SET a v"))
    for cursor, chunk in chunks:
        stage(copy, [(cursor, chunk)])
        if copy.machine.applied < sender.machine.applied - 1:
            copy.run(words("FLUSHALL"), words("SET a v"))
            copy.flush()
    copy.machine.install_staged()
    assert copy.machine.digest() == sender.machine.digest()


def test_install_is_atomic_across_crash(sender: Replica) -> None:
    copy = Replica(Log())
    copy.run(words("SET mine v"))
    copy.flush()
    copy.sync()
    stage(copy, chunks_of(sender, 500))
    assert isinstance(copy.engine, MemoryEngine)
    before = StateMachine(7, copy.engine.crashed())
    assert before.read([words("GET mine")], 2) == [b"$1\r\nv\r\n"]
    copy.machine.install_staged()
    copy.crash()
    assert copy.machine.digest() == sender.machine.digest()


def test_a_snapshot_older_than_the_state_is_not_installed(sender: Replica) -> None:
    copy = Replica(sender.log)
    chunks = chunks_of(sender, 500)
    copy.catch_up()
    copy.run(words("SET newer v"))
    stage(copy, chunks)
    copy.machine.install_staged()
    assert copy.machine.read([words("GET newer")], 2) == [b"$1\r\nv\r\n"]


def test_out_of_order_incomplete_or_corrupt_chunks_are_rejected(sender: Replica) -> None:
    chunks = chunks_of(sender, 500)
    copy = Replica(Log())
    with pytest.raises(SnapshotError, match="does not follow"):
        stage(copy, chunks[1:])
    with pytest.raises(SnapshotError, match="does not follow"):
        stage(copy, [chunks[0], chunks[2]])
    stage(copy, chunks[:-1])
    with pytest.raises(SnapshotError, match="not complete"):
        copy.machine.install_staged()
    chunk = chunks[0][1]
    damaged = bytearray(chunk.data)
    damaged[20] ^= 1
    with pytest.raises(SnapshotError, match="checksum"):
        copy.machine.stage_chunk(chunk.index, 1, b"", b"", b"", bytes(damaged))
    chunk = chunks_of(sender, 1 << 15)[0][1]
    pairs, _ = decode_chunk(chunk.data)
    for wrong, why in ((pairs[1:], "meta record"), ([pairs[0], pairs[2], pairs[1]], "out of order")):
        with pytest.raises(SnapshotError, match=why):
            copy.machine.stage_chunk(chunk.index, 1, b"", b"", b"", encode_chunk(wrong))


def test_pending_flush_blocks_second_flush_early_end_and_install(sender: Replica) -> None:
    sender.run(words("SET a v"))
    job = sender.machine.begin_flush()
    assert job is not None
    assert sender.machine.begin_flush() is None
    with pytest.raises(StateError, match="unknown or unwritten flush"):
        sender.machine.end_flush(job)
    with pytest.raises(StateError, match="during a flush"):
        sender.machine.install_staged()
    job.run()
    sender.machine.end_flush(job)
    assert sender.machine.begin_flush() is None


def test_groups_sharing_an_engine_are_isolated(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    machines = {group: StateMachine(group, engine) for group in (0, 1, 255, 256, 0xFFFFFFFF)}
    replicas = {}
    for group, machine in machines.items():
        replica = replicas[group] = Replica(Log(), engine)
        replica.machine = machine
        replica.run([b"SET", b"k", b"%d" % group], [b"SET", b"only-%d" % group, b"v", b"PX", b"100"])
        replica.flush()
    replicas[255].run(words("FLUSHALL"))
    replicas[255].flush()
    digests = {group: machine.digest() for group, machine in machines.items()}
    engine.sync()
    engine.close()
    engine = RocksEngine(str(tmp_path))
    for group in machines:
        machine = StateMachine(group, engine)
        keys = 0 if group == 255 else 2
        assert machine.read([[b"DBSIZE"]], 2) == [b":%d\r\n" % keys]
        assert (machine.next_expiry_ms() is None) == (keys == 0)
        assert machine.digest() == digests[group]
    engine.close()


def test_chunk_of_another_snapshot_place_or_release_is_rejected(sender: Replica) -> None:
    chunks = chunks_of(sender, 500)
    (cursor, third), copy = chunks[2], Replica(Log())
    key, stored = decode_chunk(chunks[0][1].data)[0][0]
    newer = msgspec.msgpack.encode([SUPPORTED.newest + 1, *msgspec.msgpack.decode(stored)[1:]])
    for index, at, data, why in (
        (third.index + 1, cursor, third.data, "does not follow"),
        (third.index, cursor, chunks[1][1].data, "out of order"),
        (third.index, b"", encode_chunk([]), "meta record"),
        (third.index, b"", encode_chunk([(key, newer)]), "start a newer version"),
    ):
        stage(copy, chunks[:2])
        with pytest.raises(SnapshotError, match=why):
            copy.machine.stage_chunk(index, 1, b"", at, b"", data)
        with pytest.raises(SnapshotError, match="not complete"):
            copy.machine.install_staged()


def test_snapshot_that_ends_inside_a_value_is_not_installed() -> None:
    sender, copy = Replica(Log()), Replica(Log())
    sender.run(words("SETRANGE large 5000 end"))
    sender.flush()
    chunks = chunks_of(sender, 1000)
    at = next(at for at, (_, chunk) in enumerate(chunks) if decode_chunk(chunk.data)[1])
    stage(copy, chunks[:at])
    cursor, chunk = chunks[at]
    copy.machine.stage_chunk(chunk.index, chunk.term, chunk.members, cursor, b"", chunk.data)
    with pytest.raises(SnapshotError, match="not complete"):
        copy.machine.install_staged()
