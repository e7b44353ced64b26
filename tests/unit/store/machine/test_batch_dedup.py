"""The table of applied batches through evictions, restarts and the upgrade from format 1."""

import random

import msgspec
import pytest

from comity.store.limits import ReplicatedLimits
from comity.store.machine.batch_dedup import FIRST_SESSION_ORIGIN, BatchDedupTable
from comity.store.payloads.batches import Batch

LIMITS = ReplicatedLimits(origins=3)
SESSIONS = range(FIRST_SESSION_ORIGIN, FIRST_SESSION_ORIGIN + 5)


def apply(table, origin, index):
    batch = Batch(origin, 1, index, 0, 0, 2, [])
    table.record_applied(table.admit(batch, index), batch, index)


@pytest.mark.parametrize("restarts", [False, True])
def test_stored_rows_equal_the_table_and_all_have_the_format_of_the_last_flush(restarts):
    rng, table, disk = random.Random(1), BatchDedupTable(LIMITS), {}
    for index in range(1, 40):
        apply(table, rng.randrange(5), index)
        is_format_1 = index < 20
        disk = {origin: row for origin, row in (disk | dict(table.begin_flush(is_format_1))).items() if row}
        for row in disk.values():
            assert msgspec.msgpack.decode(row)[3:] == ([{}] if is_format_1 else [])
        loaded = BatchDedupTable(LIMITS)
        loaded.load(iter(disk.items()))
        assert list(loaded.records()) == list(table.records())
        table = loaded if restarts else table


def test_evicted_sessions_are_suspected_and_none_that_the_table_has_or_has_room_for():
    rng, table, last_index = random.Random(1), BatchDedupTable(LIMITS), {}
    for index in range(1, 40):
        apply(table, origin := rng.choice(SESSIONS), index)
        last_index[origin] = index
        recent = sorted(last_index, key=last_index.get)[-LIMITS.origins :]
        for session in SESSIONS:
            is_suspected = table.may_have_forgotten(session, last_index.get(session, 1) - 1)
            assert is_suspected == (session not in recent and len(recent) == LIMITS.origins)
            assert not table.may_have_forgotten(session, index)
