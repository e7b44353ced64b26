"""The follower's loop, from a source in this process into an embedded store."""

import random
import threading
from contextlib import closing, contextmanager

import pytest
from tests.support.import_sources import FAR_MS, LIBRARY, contents, raw_client
from tests.support.local_source import LocalSource
from tests.support.tiers import soak_except
from tests.support.waiting import until

import comity
from comity.ops.errors import CommandError
from comity.ops.follow import reconcile
from comity.ops.follow.control import ControlClient, ControlServer
from comity.ops.follow.follower import Duties, Follower
from comity.ops.follow.markers import FollowerLock, Marker, Side, running
from comity.ops.follow.requests import Ending
from comity.ops.follow.source import Changes
from comity.ops.transfer.servers import source_options
from comity.ops.transfer.target import Target

pytestmark = pytest.mark.no_processes


@pytest.fixture
def source(tmp_path):
    with closing(LocalSource(tmp_path / "copy")) as made:
        yield made


@pytest.fixture
def socket_path(tmp_path):
    with comity.open(str(tmp_path / "destination")) as store:
        yield store.redis().connection_pool.connection_kwargs["path"]


@pytest.fixture
def destination(socket_path):
    with raw_client(unix_socket_path=socket_path) as client:
        yield client


@contextmanager
def following(source, socket_path, duties=None, **options):
    with closing(Target(source_options(f"unix://{socket_path}"), waiting=pytest.fail, **options)) as target:
        yield Follower(source, target, owns_libraries=not options, duties=duties), target


@pytest.mark.slow
def test_destination_equals_a_reference_after_random_writes_flushes_and_restarts(
    source, socket_path, destination, tmp_path
):
    chance = random.Random(7)
    with comity.open(str(tmp_path / "reference")) as other:
        reference = raw_client(unix_socket_path=other.redis().connection_pool.connection_kwargs["path"])

        def write():
            key, n = chance.randrange(4), chance.randrange(50)
            words = chance.choice([
                ("SET", f"s{key}", n), ("PEXPIREAT", f"s{key}", FAR_MS + n), ("PERSIST", f"s{key}"),
                ("RPUSH", f"l{key}", n), ("LPOP", f"l{key}"), ("ZADD", f"z{key}", n, n % 7),
                ("HSET", f"h{key}", n % 5, n), ("HPEXPIREAT", f"h{key}", FAR_MS + n, "FIELDS", 1, n % 5),
                ("XADD", f"x{key}", "1-*", "f", n), ("DEL", f"{chance.choice('slhzx')}{key}"),
            ])  # fmt: skip
            source.write(*words)
            reference.execute_command(*words)

        for run in range(3):
            source.changes = Changes(everything=True)
            destination.set("stray", run)
            with following(source, socket_path) as (follower, target):
                for turn in range(6):
                    if (run, turn) == (1, 3):
                        source.store.flush_database(0)
                        source.changes.databases.add(0)
                        reference.flushall()
                    for _ in range(15):
                        write()
                    follower.turn(0)
                    assert contents(destination, field_ttls=True) == contents(reference, field_ttls=True)
                target.verify()
                assert target.report.is_complete


@pytest.mark.parametrize("seed", soak_except(range(4), 0, 1))
def test_copy_in_steps_keeps_up_with_writes_and_sends_only_those_behind_it(
    source, socket_path, destination, monkeypatch, seed
):
    monkeypatch.setattr(reconcile, "STEP_KEYS", 10)
    chance, expected, writes = random.Random(seed), {}, 0
    for number in range(100):
        source.write("SET", number, "first")
        expected[b"%d" % number] = b"first"
    if seed % 2:
        destination.mset(dict.fromkeys(range(50, 150), "first"))
    with following(source, socket_path) as (follower, _):
        follower.turn(0)
        while follower.status().phase == "copying":
            assert follower.status().lag_s is None
            for number in chance.sample(range(120), 10):
                key, writes = b"%d" % number, writes + 1
                if chance.random() < 0.2:
                    source.write("DEL", key)
                    expected.pop(key, None)
                else:
                    source.write("SET", key, writes)
                    expected[key] = b"%d" % writes
            follower.turn(0)
        assert 0 < follower.status().changes < 0.85 * writes
    keys = destination.keys()
    assert dict(zip(keys, destination.mget(keys), strict=True)) == expected


def test_cutover_waits_for_a_copy_that_starts_during_the_drain(source, socket_path, destination, monkeypatch):
    monkeypatch.setattr(reconcile, "STEP_KEYS", 10)

    def fill():
        for number in range(50):
            source.write("SET", number, number)
        source.changes = Changes(databases={0})

    source.before_block = fill
    with following(source, socket_path) as (follower, _):
        follower.submit(Ending())
        follower.run()
    assert destination.dbsize() == 50


def test_restart_writes_only_what_differs(source, socket_path, destination):
    for number in range(20):
        source.write("SET", number, number)
    with following(source, socket_path) as (follower, _):
        follower.turn(0)
    source.write("SET", 3, "new")
    source.write("PEXPIREAT", 4, FAR_MS)
    source.changes.everything = True
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        assert target.report.keys == 2
    assert (destination.get(3), destination.pexpiretime(4)) == (b"new", FAR_MS)


def test_key_that_has_expired_or_is_rejected_loses_its_earlier_value(source, socket_path, destination):
    source.write("SET", "expires", 1)
    source.write("SET", "rejected", 1)
    source.write("HSET", "fields", "only", 1)
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        source.write("PEXPIREAT", "expires", 1000)
        source.write("HPEXPIREAT", "fields", 1000, "FIELDS", 1, "only")
        source.store.reject(0, b"rejected", "a module type")
        source.changes.add(0, b"rejected")
        follower.turn(0)
        assert destination.keys() == []
        assert list(target.report.rejections()) == [(0, b"rejected", "a module type")]
        source.store.flush_database(0)
        source.changes.databases.add(0)
        follower.turn(0)
        assert target.report.is_complete


@pytest.mark.parametrize("denied", [("-restore", "-set"), ()], ids=["by the destination", "by a limit"])
def test_key_whose_new_value_is_refused_loses_its_earlier_value(source, socket_path, destination, denied):
    source.write("SET", "k", "old")
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        if denied:
            destination.execute_command("ACL", "SETUSER", "default", *denied)
        else:
            target.limits.objection = lambda *_: "too large"
        source.write("SET", "k", "new")
        follower.turn(0)
        assert (destination.keys(), target.report.rejected_count) == ([], 1)


def test_key_that_cannot_be_deleted_stays_rejected(source, socket_path, destination):
    destination.set("stray", 1)
    destination.execute_command("ACL", "SETUSER", "default", "-del")
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        assert [each.key for each in target.report.rejections()] == [b"stray"]


def test_keys_that_the_source_cannot_show_are_not_deleted(source, socket_path, destination):
    duties = Duties()
    duties.is_followed = lambda _, key: not key.startswith(b"external:")
    destination.mset({"external:k": 1, "stray": 1})
    with following(source, socket_path, duties) as (follower, _):
        follower.turn(0)
    assert destination.keys() == [b"external:k"]


def test_promotion_sends_the_libraries_of_a_last_point_without_changed_keys(source, socket_path, destination):
    duties = Duties()
    duties.can_promote = True
    duties.stop_at_last_point = lambda: source.store.load_library(LIBRARY.encode())
    with following(source, socket_path, duties) as (follower, _):
        follower.submit(Ending(is_promotion=True, is_forced=True))  # This source still shows signs of life.
        follower.run()
    assert destination.fcall("one", 0) == 1


def test_selection_leaves_other_keys_and_libraries_alone(source, socket_path, destination):
    source.write("SET", "a1", 1, database=2)
    source.write("SET", "b1", 1, database=2)
    source.write("SET", "a2", 1)
    destination.mset({"a3": 1, "b3": 1})
    destination.function_load(LIBRARY)
    with following(source, socket_path, match=b"a*", databases={2: 0}) as (follower, target):
        follower.turn(0)
        assert sorted(destination.keys()) == [b"a1", b"b3"]
        assert target.report.skipped_databases == {0}
        assert follower.status().describe().startswith("following: 0 changes sent, lag ")
    assert destination.fcall("one", 0) == 1


def test_function_moves_between_libraries_and_deleted_libraries_vanish(source, socket_path, destination):
    source.store.load_library(LIBRARY.encode())
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        source.store.libraries.clear()
        source.store.load_library(LIBRARY.replace("name=l", "name=k").replace("1", "2").encode())
        follower.turn(0)
        assert (destination.fcall("one", 0), list(target.libraries())) == (2, [b"k"])
        source.store.libraries.clear()
        follower.turn(0)
        assert not target.libraries()


def test_copy_that_is_being_loaded_deletes_nothing(source, socket_path, destination):
    destination.set("late", 1)
    source.is_loading = True
    with following(source, socket_path) as (follower, _):
        follower.turn(0)
        assert (follower.status().phase, follower.status().lag_s) == ("loading", None)
    assert destination.keys() == [b"late"]


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 2 << 20])
def test_json_document_follows_its_changes(source, socket_path, destination, padding):
    with following(source, socket_path) as (follower, _):
        source.write("JSON.SET", "k", "$", b'{"n":1,"text":"%b"}' % (b"x" * padding))
        follower.turn(0)
        source.write("JSON.NUMINCRBY", "k", "$.n", 2)
        follower.turn(0)
        assert destination.execute_command("JSON.GET", "k") == b'{"n":3,"text":"%b"}' % (b"x" * padding)


@pytest.mark.slow
def test_large_value_arrives_whole(source, socket_path, destination):
    items = [b"%d" % number * 40 for number in range(8000)]
    source.write("RPUSH", "list", *items)
    with following(source, socket_path) as (follower, _):
        follower.turn(0)
    assert destination.lrange("list", 0, -1) == items


def test_cutover_sends_the_last_write_and_repairs_a_destination_that_failed_over(
    source, socket_path, destination
):
    source.write("SET", "early", 1)
    with following(source, socket_path) as (follower, target):
        losses = []
        target.detect_lost_writes = lambda: bool(losses and losses.pop())

        def last_moment():
            source.write("SET", "last", 1)
            losses.append(destination.delete("early"))

        source.before_block = last_moment
        follower.submit(Ending())
        follower.run()
    assert sorted(destination.keys()) == [b"early", b"last"]


def test_requests_that_fail_or_are_withdrawn_leave_the_follower_running(source, socket_path, tmp_path):
    path = tmp_path / ("long" * 30) / "control"
    path.parent.mkdir()
    outcomes = []

    def ask(withdraws_at="", **request):
        with closing(ControlClient(path, request)) as client:
            for message in client.messages():
                if message["stage"] == withdraws_at:
                    client.withdraw()
        outcomes.append(
            (message.get("error"), message["stage"], message["is_blocked"], message.get("result"))
        )

    def operate():
        ask(is_promotion=True)
        source.refusal = "CONFIG is disabled"
        ask()
        source.refusal, source.can_end = "", False
        ask(withdraws_at="draining")
        source.can_end = True
        ask(are_writers_stopped=True)

    with following(source, socket_path) as (follower, _), ControlServer(path, follower) as server:
        assert path.stat().st_mode & 0o777 == 0o600
        operator = threading.Thread(target=operate, daemon=True)
        operator.start()
        server.answer(follower.run()[0], {"complete": True})
    operator.join()
    assert "without --standby" in outcomes[0][0]
    assert outcomes[1:] == [
        ("CONFIG is disabled", "waiting", False, None),
        (None, "draining", True, None),
        (None, "finishing", False, {"complete": True}),
    ]


@pytest.mark.parametrize("remedy", ["repair", "force"])
@pytest.mark.parametrize("lost", ["key", "definition"])
def test_cutover_blocks_nothing_while_a_loss_is_known(source, socket_path, destination, lost, remedy):
    source.write("SET", "k", 1)
    duties, losses = Duties(), {b"definition": "not copied"} if lost == "definition" else {}
    duties.losses = losses.copy
    if lost == "key":
        destination.execute_command("ACL", "SETUSER", "default", "-set", "-restore")
    first, seen = Ending(), []

    def after_each_turn(_):
        if first.error and not seen:
            seen.append((first.error, first.stage, source.is_blocked))
            if remedy == "repair":
                losses.clear()
                destination.execute_command("ACL", "SETUSER", "default", "+@all")
            follower.submit(Ending(is_forced=remedy == "force"))

    duties.report = after_each_turn
    with following(source, socket_path, duties) as (follower, target):
        follower.submit(first)
        follower.run(lambda: "" if target.report.is_complete else "incomplete")
        assert seen == [("incomplete", "waiting", False)]
        assert (source.is_blocked, target.report.is_complete) == (True, remedy == "repair")


def test_writes_are_not_blocked_while_the_lag_is_large(source, socket_path):
    source.lag_ms, lags = 60_000, []
    source.before_block = lambda: lags.append(source.lag_ms)
    with following(source, socket_path) as (follower, _):
        follower.submit(Ending())

        def catch_up():
            until("the first copy is complete", lambda: follower.status().lag_s)
            source.lag_ms = 0

        threading.Thread(target=catch_up, daemon=True).start()
        follower.run()
    assert lags == [0]


def test_marker_allows_resuming_only_the_same_unfinished_import(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    old, new, other = (Side(name, [name], [f"{name} 2"]) for name in ("old", "new", "other"))
    forward, reverse = Marker(old, new), Marker(new, old)

    def resumes(marker):
        with closing(FollowerLock(marker)) as lock:
            return lock.is_resuming

    with closing(FollowerLock(forward)) as lock:
        lock.write_marker()
        assert [each.source.url for each in running().values()] == ["old"]
        for rival in (forward, reverse, Marker(Side("new 2", ["new 2"]), old), Marker(other, new, "a*")):
            with pytest.raises(CommandError, match="still running"):
                FollowerLock(rival)
    assert not running()
    assert [resumes(each) for each in (forward, Marker(other, new), Marker(old, new, "a*"))] == [
        True,
        False,
        False,
    ]
    with closing(FollowerLock(reverse)) as lock:
        lock.write_marker()
        lock.finish()
    assert not resumes(forward)


def test_finished_import_starts_again_only_after_a_cutover_back(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    old, new = (Side(name, [name]) for name in ("old", "new"))
    forward, reverse = Marker(old, new), Marker(new, old)

    def run(marker, finishes):
        with closing(FollowerLock(marker)) as lock:
            lock.write_marker()
            if finishes:
                lock.finish()
            return lock.is_resuming

    run(forward, finishes=True)
    run(reverse, finishes=False)
    with pytest.raises(CommandError, match="has finished"):
        FollowerLock(forward)
    assert run(reverse, finishes=True)
    assert not run(forward, finishes=False)
    assert not run(forward._replace(is_standby=True), finishes=False)
    assert not run(forward, finishes=False)
    with closing(FollowerLock(forward)) as lock:
        lock.finish(has_source_lost_keys=True)
    with pytest.raises(CommandError, match="had lost keys"):
        FollowerLock(forward)


@pytest.mark.slow
def test_a_large_list_gets_only_its_edits_unless_they_fail(source, socket_path, destination):
    source.write("RPUSH", "jobs", *(b"%0100d" % number for number in range(3000)))
    with following(source, socket_path) as (follower, _):
        follower.turn(0)
        destination.lset("jobs", 1, "would not survive a copy")
        source.write("LPOP", "jobs")
        source.write("RPUSH", "jobs", "new")
        follower.turn(0)
        assert destination.lindex("jobs", 0) == b"would not survive a copy"
        assert (destination.llen("jobs"), destination.lindex("jobs", -1)) == (3000, b"new")

        destination.delete("jobs")
        source.write("RPUSH", "jobs", "newer")
        follower.turn(0)
        assert (destination.llen("jobs"), destination.lindex("jobs", 0)) == (3001, b"%0100d" % 1)


@pytest.mark.parametrize("denied", ["-function|list", "-function"])
def test_library_that_the_destination_does_not_list_is_deleted_or_reported(
    source, socket_path, destination, denied
):
    source.store.load_library(LIBRARY.encode())
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        destination.execute_command("ACL", "SETUSER", "default", denied)
        source.store.libraries.clear()
        follower.turn(0)
        destination.execute_command("ACL", "SETUSER", "default", "+function")
        assert target.report.is_complete == (not destination.function_list()) == (denied != "-function")
        follower.submit(Ending())
        follower.run()
        assert (destination.function_list(), target.report.is_complete) == ([], True)


def test_reconciling_writes_only_the_large_values_that_differ(source, socket_path, destination):
    for key in ("same", "other"):
        source.write("RPUSH", key, *(b"%1000d" % number for number in range(300)))
    with following(source, socket_path) as (follower, target):
        follower.turn(0)
        destination.lset("other", 150, "wrong")
        source.changes.databases.add(0)
        follower.turn(0)
        source.write("RPUSH", "same", "edit")
        follower.turn(0)
        assert target.report.keys == 3
    assert destination.lrange("same", 0, -1) == [*destination.lrange("other", 0, -1), b"edit"]
