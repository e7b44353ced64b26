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
def test_stored_rows_equal_the_table_also_if_some_are_of_format_1(restarts):
    rng, table, disk = random.Random(1), BatchDedupTable(LIMITS), {}
    for index in range(1, 40):
        apply(table, rng.randrange(5), index)
        disk = {origin: row for origin, row in (disk | dict(table.begin_flush())).items() if row}
        if index < 20:
            disk = {
                at: msgspec.msgpack.encode([*msgspec.msgpack.decode(row)[:3], {}]) for at, row in disk.items()
            }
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
