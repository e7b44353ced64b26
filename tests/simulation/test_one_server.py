"""A cluster with shards and keyspaces gives the replies of one Redis server; see `one_server`."""

from itertools import takewhile

import pytest
from tests.simulation.one_server.plan import plan_of
from tests.simulation.one_server.run import run_seed

from comity.store.machine.migration_cursor import MigrationCursor
from comity.store.state import write_back_cache

SEARCHED_SEEDS = range(40)


@pytest.mark.parametrize("seed", range(4))
def test_seed_passes(seed):
    result = run_seed(seed)
    assert result.violation is None, result.violation.detail
    assert {name.partition(":")[0] for name in result.operations} == set(plan_of(seed).judged)
    assert sum(result.faults.values()) > 1


def first_violation(judge, seeds=SEARCHED_SEEDS):
    return next(found for seed in seeds if (found := run_seed(seed, [judge]).violation))


def test_migration_that_misses_the_second_deletion_of_a_hot_key_is_caught(monkeypatch):
    take = MigrationCursor._take_changed_keys

    def remember_every_deletion(cursor, limit):
        sent = set(cursor._sent_deletions)
        cells = take(cursor, limit)
        cursor._sent_deletions |= sent
        return cells

    monkeypatch.setattr(MigrationCursor, "_take_changed_keys", remember_every_deletion)
    found = first_violation("hot-keys")
    assert found.kind == "migration"
    assert ":hot:" in found.detail


def test_migration_that_ends_its_walk_at_deleted_records_is_caught(monkeypatch):
    monkeypatch.setattr(
        write_back_cache, "until_gap", lambda items, _: takewhile(lambda each: each[1], items)
    )
    found = first_violation(
        "hot-keys", [each for each in SEARCHED_SEEDS if plan_of(each).case.settings.scan_tombstones]
    )
    assert found.kind == "migration"
    assert "as None" in found.detail
