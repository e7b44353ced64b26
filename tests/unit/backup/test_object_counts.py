"""The number of objects in a backup target, over long periods on a virtual clock."""

from pathlib import Path

import pytest
from tests.support.backup_timeline import DEFAULT_PLAN, HOUR_S, START_MS, WEEK_S, Timeline, set_payload

from comity.backup import housekeeping
from comity.backup.archive import expired_packs, restorable_spans
from comity.backup.format import PackName
from comity.store.state.probe_keys import make_probe_key

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "backups.md"
WRITE, PROBE_WRITE = set_payload(b"key"), set_payload(make_probe_key(b"probe"))


@pytest.mark.parametrize(
    ("workload", "payload"),
    [
        pytest.param("Writes in every second", WRITE, marks=pytest.mark.soak, id="steady"),
        pytest.param("Only the probe, one write a second", PROBE_WRITE, marks=pytest.mark.soak, id="probe"),
        pytest.param("No writes", None, marks=pytest.mark.slow, id="idle"),
    ],
)
def test_week_leaves_the_objects_that_the_manual_states(workload: str, payload: bytes | None) -> None:
    backup = Timeline()
    backup.run(WEEK_S, payload)
    target = backup.target
    row = f"| {workload} | {len(target.objects):,} | {target.peak:,} | {target.puts:,} |"
    print(row)
    assert restorable_spans(backup.archive.list_packs())[0][0] == START_MS + 1000
    assert len(restorable_spans(backup.archive.list_packs())) == 1
    assert not backup.log
    assert row in MANUAL.read_text()


@pytest.mark.slow
def test_hour_of_writes_leaves_three_bundles_and_every_recovery_point() -> None:
    backup = Timeline()
    backup.run(HOUR_S, WRITE)
    loose, bundles = backup.archive.list_objects()
    assert (len(loose), len(bundles)) == (600, 3)
    assert [name.at_ms for name in backup.archive.list_packs()] == [
        START_MS + 1000 * second for second in range(1, HOUR_S + 1)
    ]


@pytest.mark.slow
def test_idle_backup_takes_one_snapshot_after_the_last_write_and_then_one_per_retention_period() -> None:
    backup = Timeline(DEFAULT_PLAN._replace(keep_s=2 * HOUR_S, snapshot_s=600))
    backup.run(2, WRITE)
    backup.run(2 * HOUR_S, PROBE_WRITE)
    assert backup.snapshots == 2
    backup.run(600, None)
    assert backup.snapshots == 3
    backup.schedule.urgent = True
    backup.run(1, None)
    assert backup.snapshots == 4


@pytest.mark.slow
def test_retention_of_bundles_keeps_what_it_would_keep_of_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 7)
    backup = Timeline(DEFAULT_PLAN._replace(keep_s=60, snapshot_s=25))
    every: set[PackName] = set()
    for _ in range(20):
        backup.run(29, WRITE)
        every |= backup.archive.list_packs().keys()
        backup.run(1, WRITE)
        kept = backup.archive.list_packs().keys()
        every |= kept
        wanted = every - set(
            expired_packs(sorted(every), lambda name: name.at_ms <= backup.now_ms - 60_000, "run")
        )
        assert wanted <= kept
        assert len(kept - wanted) < 7
    assert len(kept) < 100 < len(every)
    assert backup.archive.list_objects()[1]
