"""Expired keys leave a backend through its indexes, or else through the scan of all keys."""

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.waiting import run_until

from comity.node.groups.external import background, indexed_expiry
from comity.protocols.engine.contract import VALUES, Rejected, place_of
from comity.store.leaderless.registers import expires_ms, may_have_field_ttls

pytestmark = pytest.mark.slow


def scan_index(engine, space, index, positions, limit):
    rows = [row for row in engine.rows[space.name].values() if row.place.startswith(VALUES)]
    if index == "expiry":
        entries = [(at.to_bytes(8) + row.place, row.place) for row in rows if (at := expires_ms(row.value))]
    else:
        entries = [(row.place, row.place) for row in rows if may_have_field_ttls(row.value)]
    return sorted(each for each in entries if positions.start <= each[0] < positions.end)[:limit]


def cluster_with(monkeypatch, scan):
    cluster = BackendCluster()
    monkeypatch.setattr(type(cluster.foreign), "_scan_index", scan, raising=False)
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    return cluster


def test_indexes_alone_remove_expired_keys_and_fields(monkeypatch):
    monkeypatch.setattr(background, "scan_headers", lambda *_: [])
    monkeypatch.setattr(indexed_expiry, "PAGE_ROWS", 3)
    cluster = cluster_with(monkeypatch, scan_index)
    cluster.pipe("SET far:lasting v", "SET far:later v EX 999")
    kept = cluster.places
    cluster.pipe(*[f"SET far:{number} v PX 900" for number in range(20)])
    for size in (1, 2, 3, 300):
        key, fields = f"far:hash{size}", range(size)
        pairs = [word for field in fields for word in (field, 1)]
        cluster.pipe(("HSET", key, *pairs), ("HPEXPIRE", key, 900, "FIELDS", size, *fields))
    cluster.pipe(("RPUSH", "far:list", *range(900)), "PEXPIRE far:list 900")
    assert len(cluster.places) > len(kept) + 25
    run_until(cluster.run, lambda: cluster.places == kept, within_ms=15_000)


def test_refused_index_is_logged_once_and_the_scan_removes_keys(monkeypatch):
    refusals = []

    def refuse(*arguments):
        refusals.append(arguments)
        raise Rejected("no permission")

    cluster = cluster_with(monkeypatch, refuse)
    cluster.pipe("SET far:key v PX 900")
    run_until(cluster.run, lambda: len(refusals) > 6 and place_of(b"far:key") not in cluster.rows)
    notes = list(map(str, cluster.notes))
    assert 0 < sum("expiry index is unusable" in each for each in notes) <= 6
    assert not any("engine failed" in each for each in notes)
