"""The answers, the permissions and the costs of watch streams."""

import asyncio

import pytest
from tests.unit.etcd.watch.fakes import Stream, turns, until

from comity.etcd import errors
from comity.etcd.watch import history, unsynced
from comity.etcd.wire.calls import CallError, Code

pytestmark = pytest.mark.slow


def test_ids_are_assigned_around_chosen_ones_and_bad_requests_are_refused(scenario):
    async def steps(store, watches):
        stream = Stream(watches)
        assert [(await stream.create(key=b"a", watch_id=each)).watch_id for each in (1, 0, 0)] == [1, 0, 2]
        for request, reason in (
            ({"key": b"a", "watch_id": 2}, "duplicate watch ID"),
            ({"key": b"b", "range_end": b"b"}, "range is empty"),
            ({"key": b"a", "start_revision": -1}, "has been compacted"),
        ):
            refusal = await stream.create(**request)
            assert (refusal.watch_id, refusal.canceled, reason in refusal.cancel_reason) == (-1, True, True)

    scenario(steps)


def test_revision_stays_whole_when_a_sweep_holds_it_up_between_its_parts(scenario):
    async def steps(store, watches):
        store.write({b"a1": b""})
        store.write({b"a2": b"", b"a3": b"", b"a4": b""})
        read, stream = store.read_alone, Stream(watches)

        async def read_and_hold_up(*words):
            reply = await read(*words)
            if store.unsynced_reads <= 2:
                store.unswept = 2 if store.unsynced_reads == 1 else None
            return reply

        store.read_alone = read_and_hold_up
        await stream.create(key=b"a", range_end=b"b", start_revision=3)
        await until(stream.events)
        assert [each.kv.key for each in stream.events()] == [b"a2", b"a3", b"a4"]

    scenario(steps, page_rows=2)


def test_watch_goes_on_after_a_half_close_and_an_outage(scenario):
    async def steps(store, watches):
        stream = Stream(watches)
        await stream.create(key=b"a")
        stream.half_close()
        store.has_leader = False
        store.write({b"a": b"1"})
        await turns(200)
        watches.tick(1)
        store.has_leader = True
        await until(stream.events)
        assert not stream.task.done()

    scenario(steps)


def test_stream_that_requires_a_leader_ends_in_an_outage(scenario):
    async def steps(store, watches):
        early = Stream(watches, requires_leader=True)
        await early.create(key=b"a")
        store.has_leader = False
        watches.tick(1)
        for stream in (early, Stream(watches, requires_leader=True)):
            await until(stream.task.done)
            with pytest.raises(CallError, match="no leader"):
                stream.task.result()
        assert not watches.sessions

    scenario(steps)


def test_jump_cancels_current_watchers_and_those_from_before_it(scenario):
    async def steps(store, watches):
        stream = Stream(watches)
        await stream.create(key=b"idle")
        await stream.create(key=b"future", start_revision=50)
        store.jump()
        await stream.create(key=b"late", start_revision=2)
        await until(lambda: sum(each.compact_revision == store.revision for each in stream.responses) == 3)

    scenario(steps)


def test_user_who_loses_the_permission_gets_no_later_event(scenario):
    async def steps(store, watches):
        ada, bob = Stream(watches, token="ada"), Stream(watches, token="bob")
        await ada.create(key=b"a")
        await bob.create(key=b"a")
        store.denied["ada"] = errors.permission_denied
        refusal = await ada.create(key=b"b")
        assert (
            refusal.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        )
        store.write({b"a": b"secret"})
        await until(lambda: bob.events() and ada.task.done())
        assert not ada.events()
        assert "permission denied" in str(ada.task.exception())

    scenario(steps)


def test_expired_token_ends_a_stream_with_a_code_at_which_clients_resume(scenario):
    async def steps(store, watches):
        stream = Stream(watches, token="ada")
        await stream.create(key=b"a")
        store.denied["ada"] = errors.invalid_token
        store.write({b"a": b"secret"})
        await until(stream.task.done)
        assert (stream.events(), stream.task.exception().code) == ([], Code.UNAVAILABLE)

    scenario(steps)


def test_large_deletion_delays_only_the_watchers_of_its_keys(scenario):
    async def steps(store, watches):
        concerned, other = Stream(watches), Stream(watches)
        await asyncio.gather(concerned.create(key=b"a", range_end=b"c"), other.create(key=b"b"))
        store.write({b"a": None})
        store.unswept = store.revision
        for count in (1, 2):
            store.write({b"b": b"later"})
            await until(lambda count=count: len(other.events()) == count)
        assert not concerned.events()
        store.unswept = None
        await until(lambda: len(concerned.events()) == 3)
        await until(lambda: not any(each.behind for each in watches.sessions), "all have joined again")

    scenario(steps)


def test_current_watchers_share_one_read_and_one_encoding(scenario, monkeypatch):
    encoded, encode = [], history.fill_key_value
    monkeypatch.setattr(history, "fill_key_value", lambda kv, row: encoded.append(row) or encode(kv, row))

    async def steps(store, watches):
        streams = [Stream(watches) for _ in range(3)]
        for stream in streams * 20:
            await stream.create(key=b"a")
        store.write({b"a": bytes(2 << 20), b"unwatched": b""})
        await until(lambda: all(len(stream.responses) == 40 for stream in streams))
        assert (len(encoded), store.unsynced_reads) == (1, 0)

    scenario(steps)


def test_slow_stream_queues_a_bounded_amount_and_delays_nobody(scenario, monkeypatch):
    alive = set()

    class Counted(history.Change):
        def __init__(self, row):
            super().__init__(row)
            alive.add(id(self))

        def __del__(self):
            alive.discard(id(self))

    monkeypatch.setattr(history, "Change", Counted)

    async def steps(store, watches):
        slow, fast = Stream(watches), Stream(watches)
        await asyncio.gather(slow.create(key=b"a"), fast.create(key=b"a"))
        slow.reading.clear()
        for count in range(2, 102):
            store.write({b"a": bytes(100_000)})
            await until(lambda count=count: len(fast.responses) == count)
        assert len(alive) < 20
        slow.reading.set()
        await until(lambda: len(slow.events()) == 100)
        assert slow.events() == fast.events()

    scenario(steps, page_rows=10)


def test_compaction_during_a_stall_spares_a_current_watcher_but_not_a_new_one(scenario):
    async def steps(store, watches):
        current, new = Stream(watches), Stream(watches)
        store.write({b"a": b"1"})
        await current.create(key=b"a", prev_kv=True)
        for value in (b"2", b"3"):
            store.write({b"a": value})
        store.compact(store.revision)
        await new.create(key=b"a", start_revision=3)
        await new.create(key=b"a", start_revision=4, prev_kv=True)
        await until(lambda: len(current.events()) == 2 and new.events())
        assert [each.prev_kv.value for each in current.events()] == [b"1", b"2"]
        assert new.responses[1].compact_revision == 4
        assert [(each.kv.value, each.HasField("prev_kv")) for each in new.events()] == [(b"3", False)]

    scenario(steps)


@pytest.mark.parametrize("obstacle", ["long history", "large revision", "sweep", "full stream"])
def test_unsynced_watcher_does_not_wait_for_one_that_has_an_obstacle(scenario, monkeypatch, obstacle):
    monkeypatch.setattr(unsynced, "NEAR_REVISIONS", 0)  # Both wait in one queue.

    async def steps(store, watches):
        slow, other = Stream(watches), Stream(watches)
        names = [b"a%d" % number for number in range(1000)]
        value = bytes(100_000 if obstacle == "full stream" else 0)
        for some in [names] if obstacle == "large revision" else [[name] for name in names]:
            store.write(dict.fromkeys(some, value))
        store.unswept = 2 if obstacle == "sweep" else None
        first = store.revision + 1 if obstacle in ("long history", "large revision") else 2
        for _ in range(40):
            store.write({b"b": b""})
        await slow.create(key=b"a", range_end=b"b", start_revision=2)
        if obstacle == "full stream":
            slow.reading.clear()
        await other.create(key=b"b", start_revision=first)
        await until(lambda: len(other.events()) == 40)
        assert len(slow.events()) < len(names) // 2

    scenario(steps, page_rows=5)


def test_streams_that_end_leave_no_watcher_in_any_group(scenario):
    async def steps(store, watches):
        for _ in range(100):
            store.write({b"a": bytes(100_000)})
        streams = [Stream(watches) for _ in range(3)]
        streams[0].reading.clear()
        for stream in streams * 3:
            stream.ask(create_request={"key": b"a", "start_revision": 2})
        await until(lambda: watches._unsynced._victims)
        for stream in streams:
            stream.task.cancel()
        await turns(100)
        assert (watches._unsynced._places, watches._unsynced._victims) == ({}, {})

    scenario(steps, page_rows=5)
