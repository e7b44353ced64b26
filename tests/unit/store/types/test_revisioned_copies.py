"""A copy of a revisioned map has its names and leases, a higher revision, and no history for a watcher."""

import random
from collections import deque
from contextlib import closing

import pytest
import redis
from tests.support.backed_up_events import backed_up, before
from tests.support.backup_setup import start_backup
from tests.support.edited_values import KEY, Following, Machine
from tests.support.live_restore import restore_as
from tests.support.local_source import LocalSource
from tests.support.memory_client import OK, Client, started
from tests.support.memory_connections import MemoryConnections
from tests.support.scrubbing_cluster import ScrubbingCluster

from comity.ops.follow.follower import Follower
from comity.ops.restore import differences
from comity.ops.transfer.equality import payload_digest, stored_digest
from comity.ops.transfer.target import Target
from comity.store.rdb.skipping import module_name
from comity.store.types.revisioned import transfer, versions

FAR_REVISION = 1 << 60
"""Above every time in microseconds, as after a clock has gone back."""


def words_to(client):
    return lambda *words: client([each if isinstance(each, bytes) else str(each) for each in words])


def fill(run, key, count=3, padding=""):
    run("REV.GRANT", key, 10, "ID", 7)
    run("REV.GRANT", key, 20, "ID", -8)
    for number in (0, *range(count)):
        run("REV.PUT", key, f"n{number}", f"{number}{padding}", "LEASE", 7 * (number % 2))


def contents(run, key):
    _, _, _, cursor, rows = run("REV.RANGE", key, b"", "PREFIX")
    assert not cursor
    leases = run("REV.LEASES", key, "WITHTTLS")[2]
    return rows, leases, [run("REV.LEASE", key, lease, "NAMES")[4] for lease, _ in leases]


def age_leases(run, key, steps=12):
    for _ in range(steps):
        run("REV.TICK", key, "AFTER", run("REV.INFO", key)[1], 500)


def assert_continues(run, key, seen):
    """Clients that have seen a revision must list again, get higher ones, and keep their leases in full."""
    assert str(run("REV.EVENTS", key, seen + 1)).startswith("REVCOMPACTED")
    assert run("REV.LEASE", key, 7)[1:3] == [9, 10]
    assert run("REV.PUT", key, "next", "v")[0] > seen + 1


def test_module_id_has_the_name():
    assert module_name(transfer.MODULE_ID) == transfer.MODULE_NAME


@pytest.mark.slow
@pytest.mark.parametrize("source", ["k:old", "old"], ids=["same shard", "other shard"])
@pytest.mark.parametrize("way", ["RESTORE", "COPY", "RENAME", "COPY DB", "LOAD"])
def test_older_map_that_replaces_another_continues_above_it_and_wakes_watchers(way, source):
    cluster = started(1)
    run, watcher = words_to(Client(cluster)), Client(cluster)
    assert run("KEYSPACE", "CREATE", "k") == OK
    at_source = words_to(Client(cluster, database=1)) if way == "COPY DB" else run
    fill(at_source, source)
    age_leases(at_source, source)
    wanted, dump = contents(at_source, source), at_source("DUMP", source)
    run("REV.OPEN", "k:map", "id", FAR_REVISION)
    seen = run("REV.PUT", "k:map", "later", "v")[0]
    watcher.send(f"REV.EVENTS k:map {seen + 1} BLOCK 0")
    cluster.run(10)

    if way == "RESTORE":
        assert run("RESTORE", "k:map", 0, dump, "REPLACE") == OK
    elif way == "LOAD":
        steps = transfer.load_commands(b"k:map", 0, wanted[0], wanted[1])
        assert Client(cluster).pipeline("MULTI", *steps, "EXEC")[-1] == [OK] * 4
    else:
        options = {"COPY": ["REPLACE"], "COPY DB": ["DB", 0, "REPLACE"], "RENAME": []}[way]
        assert at_source(way.split()[0], source, "k:map", *options) in (OK, 1)

    assert watcher.receive()[0].startswith("REVCOMPACTED")
    assert contents(run, "k:map") == wanted
    assert_continues(run, "k:map", seen)


def test_unfinished_copy_serves_no_client_and_stays_unfinished_when_it_is_copied():
    run = Machine().execute_command
    run("REV.LOAD", KEY, "BEGIN")
    run("REV.LOAD", KEY, "NAMES", "a", "v", 2, 3, 2, 0)
    assert run("RESTORE", "copy", 0, run("DUMP", KEY)) == OK
    assert "another number of names" in str(run("REV.LOAD", KEY, "END", 3, 2))
    for key in (KEY, "copy"):
        for name, *words in (("REV.RANGE", "a"), ("REV.PUT", "a", "b"), ("REV.OPEN", "id", 0), ("REV.TICK",)):
            assert str(run(name, key, *words)).startswith("REVLOADING")
    assert run("REV.LOAD", KEY, "END", 3, 1) == OK
    assert contents(run, KEY)[0] == [[b"a", b"v", 2, 3, 2, 0]]
    assert payload_digest(run("DUMP", KEY), 0) != payload_digest(run("DUMP", "copy"), 0)


@pytest.mark.parametrize(
    "step",
    [
        *(
            "NAMES",
            "NAMES b v 1 1 1 0 c",
            "NAMES b v 1 1 1 0 c v 2 1 1 0",
            "NAMES b v 0 1 1 0",
            "NAMES b v 1 1 0 0",
        ),
        *(f"NAMES b v 1 {2**62 + 1} 1 0", "LEASES 5 1 0 1", "LEASES 5 0", "REVOKE 7", "END 1", "END -1 1"),
        *("BEGIN now", "OTHER"),
    ],
)
def test_invalid_step_changes_nothing(step):
    run = Machine().execute_command
    for each in ("BEGIN", "NAMES a v 1 1 1 7"):
        run("REV.LOAD", KEY, *each.split())
    dump = run("DUMP", KEY)
    assert isinstance(run("REV.LOAD", KEY, *step.split()), redis.ResponseError)
    assert run("DUMP", KEY) == dump


def test_only_a_finished_map_without_history_can_be_edited():
    run = Machine().execute_command
    assert "without history" in str(run("REV.LOAD", KEY, "EDIT"))
    fill(run, KEY)
    wanted = contents(run, KEY)
    assert "without history" in str(run("REV.LOAD", KEY, "EDIT"))
    assert "not being loaded" in str(run("REV.LOAD", KEY, "DELETE", "n0"))
    assert contents(run, KEY) == wanted


@pytest.mark.slow
def test_damaged_payload_is_rejected_or_gives_a_usable_map():
    run, rng = Machine().execute_command, random.Random(0)
    fill(run, KEY)
    dump, outcomes = run("DUMP", KEY)[:-8] + bytes(8), set()
    for at in range(10, len(dump) - 10):
        damaged = dump[:at] + bytes([rng.choice([0, 1, 5, 45, 48, 57, 255])]) + dump[at + 1 :]
        reply = run("RESTORE", "copy", 0, damaged, "REPLACE")
        outcomes.add(reply == OK)
        if reply == OK and not str(run("REV.INFO", "copy")).startswith("REVLOADING"):
            age_leases(run, "copy", 2)
            assert len(contents(run, "copy")[0]) <= 3
    assert outcomes == {True, False}


@pytest.mark.slow
def test_keyspace_without_a_log_refuses_a_map():
    run = words_to(Client(started(1)))
    assert run("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos") == OK
    fill(run, "map")
    for command in (("RESTORE", "k:map", 0, run("DUMP", "map")), ("RENAME", "map", "k:map")):
        assert isinstance(run(*command), str), command
    assert (run("EXISTS", "k:map"), run("EXISTS", "map")) == (0, 1)


def test_copy_of_a_large_map_has_bounded_commands(monkeypatch):
    monkeypatch.setattr(transfer, "STEP_ITEMS", 8)
    monkeypatch.setattr(transfer, "STEP_BYTES", 1000)
    monkeypatch.setattr(transfer, "WINDOW_NAMES", 7)
    machine, copy = Machine(), Machine().execute_command
    fill(machine.execute_command, KEY, 30)
    for number in range(5):
        machine.execute_command("REV.PUT", KEY, number, "x" * 999)
    for command in transfer.rebuild(KEY, machine.stored().cell[0]):
        assert len(command) <= 3 + 6 * 8
        assert sum(map(len, command)) < 2100
        assert copy(*command) == OK
    assert contents(copy, KEY) == contents(machine.execute_command, KEY)


def _change(rng, run):
    name, lease = f"n{rng.randrange(400)}", rng.choice([0, 1, 2, 7])
    revision, clock, *_ = run("REV.INFO", KEY)
    return rng.choice(
        [
            *[("REV.PUT", KEY, name, "x" * rng.randrange(900), "LEASE", lease)] * 8,
            ("REV.DELETE", KEY, name),
            ("REV.DELETE", KEY, f"n{rng.randrange(10, 40)}", "PREFIX"),
            *[("REV.GRANT", KEY, rng.randrange(1, 4), "ID", rng.choice([1, 2]))] * 2,
            ("REV.REVOKE", KEY, rng.choice([1, 2])),
            ("REV.RENEW", KEY, lease),
            *[("REV.TICK", KEY, "AFTER", clock, 500)] * 2,
            ("REV.COMPACT", KEY, revision - rng.randrange(3)),
            ("REV.TXN", KEY, "THEN", "DELETE", "n2", "TO", "n21", "PUT", "n3", "v"),
        ]
    )


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(3))
def test_edits_alone_keep_a_standby_equal_and_ahead(monkeypatch, seed):
    monkeypatch.setattr(versions, "STEP_NAMES", 4)
    monkeypatch.setattr("comity.store.types.revisioned.commands.SWEEP_NAMES", 4)
    for module in ("leases", "transactions", "commands"):
        monkeypatch.setattr(f"comity.store.types.revisioned.{module}.STEP_NAMES", 4)
    following, rng, has_lagged = Following(), random.Random(seed), False
    run, standby = following.run, following.destination.execute_command
    fill(run, KEY, 400, "." * 200)
    run("REV.RENEW", KEY, 7)
    following.send()
    for _ in range(40):
        for _ in range(rng.choice([1, 3, 12])):
            run(*_change(rng, run))
            run("REV.RENEW", KEY, 7)
        following.send()
        has_lagged |= run("REV.CARD", KEY) != standby("REV.CARD", KEY)
        assert contents(standby, KEY) == contents(run, KEY)
        assert standby("REV.INFO", KEY)[0] > run("REV.INFO", KEY)[0]
    assert following.copies == 1
    assert has_lagged, "no large deletion was under way"
    assert stored_digest(following.local.stored().cell[0], 0) == payload_digest(standby("DUMP", KEY), 0)


@pytest.mark.slow
def test_tick_sends_a_standby_no_write():
    following = Following()
    fill(following.run, KEY, 300, "." * 200)
    following.send()
    age_leases(following.run, KEY, 3)
    edits = following.tracker.take(0, KEY, following.local.stored())
    assert [each[0] for each in edits.commands] == [b"EXISTS", b"REV.CARD"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 200], ids=["small", "large"])
def test_standby_that_has_lost_writes_continues_above_them_when_it_is_opened(monkeypatch, tmp_path, count):
    MemoryConnections(cluster := started(1), monkeypatch)
    run, nodes = words_to(Client(cluster)), {"host": "host", "port": 1}
    with closing(LocalSource(tmp_path / "copy")) as source, closing(Target(nodes, waiting=print)) as target:
        fill(source.write, "map", count, "." * 200)
        source.write("REV.OPEN", "map", "same", 0)
        follower = Follower(source, target)
        follower.turn(0)
        source.write("REV.PUT", "map", "edited", "v")
        follower.turn(0)
        target.flush()
        assert target.holds_cells(0, [(b"map", source.store.database(0).cell(b"map"))]) == [True]
        assert target.report.is_complete
    copied = run("REV.INFO", "map")[0]
    cluster.run(3000)
    # After a way back, a standby can have the ID that the map knows.
    assert run("REV.OPEN", "map", "same", 0)[2] == 1
    assert_continues(run, "map", copied)


@pytest.mark.slow
@pytest.mark.parametrize("later", [[], ["REV.PUT", "map", "later", "v"]], ids=["missing", "written since"])
def test_undo_of_a_flush_continues_above_all_revisions(monkeypatch, later):
    backup, client = backed_up()
    fill(run := words_to(client), "map")
    age_leases(run, "map")
    wanted, seen = contents(run, "map"), run("REV.INFO", "map")[0]
    backup.moment()
    assert run("FLUSHALL") == OK
    if later:
        run("REV.OPEN", "map", "id", FAR_REVISION)
        seen = run(*later)[0]
    cells = [(key, cell) for _, key, cell in before(backup).image.cells("default")]
    MemoryConnections(backup.cluster, monkeypatch)
    with closing(Target({"host": "host", "port": 1}, databases={0: 0}, restoring=True)) as target:
        deque(differences.write(target, differences.differing(target, cells)))
        assert not list(differences.differing(target, cells))
    assert contents(run, "map") == wanted
    assert_continues(run, "map", seen)


@pytest.mark.slow
def test_earlier_point_restored_under_another_name_continues_above_the_later_writes():
    backup = start_backup(count=1)
    run = words_to(Client(backup.cluster))
    assert run("KEYSPACE", "CREATE", "k") == OK
    fill(run, "k:map")
    age_leases(run, "k:map")
    wanted, point = contents(run, "k:map"), backup.moment()
    seen = run("REV.PUT", "k:map", "later", "v")[0]
    restore_as(backup.cluster, backup.image(point), "k", "old")
    assert contents(run, "old:map") == wanted
    assert_continues(run, "old:map", seen)


@pytest.mark.slow
def test_replicas_of_a_loaded_and_renamed_map_pass_a_scrub():
    cluster = started(3, ScrubbingCluster)
    fill(run := words_to(Client(cluster)), "old", 150)
    assert run("RESTORE", "copy", 0, run("DUMP", "old")) == run("RENAME", "copy", "map") == OK
    assert [each.verdict.outcome for each in cluster.scrub().shards] == ["agreed"]
