"""Random watches, writes, stalls, failures, compactions and jumps, judged by the list of all changes."""

import itertools
from collections import Counter

import pytest
from aetcd.rpc import rpc_pb2 as pb
from tests.unit.etcd.watch.fakes import Stream, covers, turns, until

from comity.etcd.watch import batch, history, session, unsynced, watcher

pytestmark = pytest.mark.slow
KEYS = [b"a", b"a/1", b"a/2", b"ab", b"b", b"b/1", b"\xff"]
RANGES = [(b"a", b""), (b"a/", b"a0"), (b"a", b"b"), (b"a/2", b"b/1"), (b"b", b"\0"), (b"\0", b"\0")]


def as_row(kv):
    return [kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease]


class Watch:
    """What a client knows of one watch. Every response must keep its events complete up to `through`."""

    def __init__(self, request, created, compacted_before):
        self.request, self.rows, self.is_open = request, [], True
        self.first = request.start_revision or created.header.revision + 1
        self.through = self.first - 1
        self.compacted_before, self.compacted_after = compacted_before, created.header.cluster_id
        """The compacted revision when it was requested, and when it was created."""
        self.lacking_previous = set()

    def cancel(self, response, store):
        """Only a watch that began too late, or that has outlasted a grace, may be cancelled as compacted."""
        was_late = self.first < self.compacted_after and not self.rows
        assert was_late or self.through + 1 < response.header.member_id
        assert self.through + 1 < response.compact_revision <= store.compacted
        self.is_open = False

    def _expected(self, row):
        has_previous = self.request.prev_kv and (row[0], row[3]) not in self.lacking_previous
        return row if has_previous and row[3] > self.compacted_before else row[:6]

    def take(self, response, store):
        assert self.is_open
        assert self.first >= self.compacted_before
        assert response.header.revision >= self.through, "a client would resume too early"
        for event in response.events:
            assert (event.type == event.DELETE) == (event.kv.version == 0)
            self.rows.append(as_row(event.kv) + [as_row(event.prev_kv)] * event.HasField("prev_kv"))
            may_lack_previous = event.kv.mod_revision <= max(self.compacted_after, response.header.member_id)
            if may_lack_previous and event.kv.version != 1 and not event.HasField("prev_kv"):
                self.lacking_previous.add((event.kv.key, event.kv.mod_revision))
        if response.fragment:
            assert self.request.fragment
            return
        self.through = response.header.revision
        assert self.through <= store.revision
        assert self.rows == [
            self._expected(row)
            for row in store.rows
            if self.first <= row[3] <= self.through
            and covers(self.request.key, self.request.range_end, row[0])
            and (row[4] == 0) not in self.request.filters
        ]


def judge(stream, requests, store, seen):
    """Check a stream's responses in order, and return the watches that are still open."""
    watches, waiting = {}, iter(requests)
    for response, following in itertools.pairwise([*stream.responses, None]):
        if response.fragment:
            assert following.watch_id == response.watch_id
            assert following.events
        if response.created:
            request, revision_before, compacted_before = next(waiting)
            assert response.header.revision >= revision_before
            assert response.watch_id not in watches
            watches[response.watch_id] = Watch(request, response, compacted_before)
        elif response.compact_revision:
            watches[response.watch_id].cancel(response, store)
        elif response.canceled:
            watches[response.watch_id].is_open = False
        elif response.watch_id == -1:
            for watch in filter(lambda each: each.is_open, watches.values()):
                watch.take(response, store)
        else:
            watches[response.watch_id].take(response, store)
            seen["periodic"] += not response.events
        seen.update(fragment=response.fragment, compacted=bool(response.compact_revision))
        seen.update(events=len(response.events), requested=response.watch_id == -1)
    assert next(waiting, None) is None
    return [watch for watch in watches.values() if watch.is_open]


def random_request(rng, revision):
    key, end = rng.choice(RANGES)
    return pb.WatchCreateRequest(
        key=key,
        range_end=end,
        start_revision=rng.choice((0, 0, max(1, revision + rng.randint(-15, 3)))),
        filters=rng.choice(([], [], [], [0], [1])),
        **{flag: rng.random() < 0.4 for flag in ("prev_kv", "progress_notify", "fragment")},
    )


def take_step(store, watches, stream, requests):
    rng = store.rng
    draw = rng.random()
    if draw < 0.5:
        keys = rng.sample(KEYS, rng.choice((1, 1, 2, len(KEYS))))
        store.write({key: rng.choice((None, b"x", b"y" * 60)) for key in keys})
        if store.unswept is None and rng.random() < 0.05:
            store.unswept = store.revision
        elif rng.random() < 0.2:
            store.unswept = None
    elif draw < 0.62:
        requests.append((random_request(rng, store.revision), store.revision, store.compacted))
        stream.ask(create_request=requests[-1][0])
    elif draw < 0.68:
        stream.ask(cancel_request={"watch_id": rng.randint(0, len(requests))})
    elif draw < 0.8:
        stream.ask(progress_request={})
    elif draw < 0.9:
        rng.choice((stream.reading.set, stream.reading.set, stream.reading.clear))()
    elif draw < 0.95:
        watches.tick(0)
    elif draw < 0.985:
        store.compact(store.revision - rng.choice((0, rng.randint(0, 10))))
    elif draw < 0.995:
        store.freed = store.compacted
    else:
        store.jump()


async def run_case(store, watches):
    rng, seen = store.rng, Counter()
    store.failure_rate = rng.choice((0, 0.1))
    clients = [(Stream(watches), []) for _ in range(rng.randint(1, 3))]
    for _ in range(120):
        take_step(store, watches, *rng.choice(clients))
        await turns(rng.choice((0, 1, 3, 25)))
    store.unswept = None
    for _ in range(4):
        store.write({b"a": b"every start is in the past"})
    for stream, requests in clients:
        stream.reading.set()
        last = pb.WatchCreateRequest(key=b"last", watch_id=1000)
        requests.append((last, store.revision, store.compacted))
        stream.ask(create_request=last)
        stream.ask(progress_request={})
        final = pb.WatchResponse(header=store.header(store.revision), watch_id=-1)
        await until(
            lambda stream=stream, final=final: (
                stream.responses[-1:] == [final] and any(each.watch_id == 1000 for each in stream.responses)
            ),
            "the answer to a progress request",
        )
        assert {watch.through for watch in judge(stream, requests, store, seen)} == {store.revision}
    return seen + Counter(unsynced_reads=store.unsynced_reads)


@pytest.mark.soak_combinations
@pytest.mark.parametrize("page_rows", [3, 1000])
@pytest.mark.parametrize("queue_bytes", [1500, 1 << 20])
def test_watchers_get_exactly_their_events_before_any_progress(scenario, monkeypatch, page_rows, queue_bytes):
    monkeypatch.setattr(session, "QUEUE_BYTES", queue_bytes)
    monkeypatch.setattr(watcher, "RESPONSE_BYTES", 200)
    monkeypatch.setattr(history, "ITEMS_PER_TURN", 2)
    monkeypatch.setattr(unsynced, "NEAR_REVISIONS", 4)
    for module in (batch, unsynced):
        monkeypatch.setattr(module, "WATCHERS_PER_PAGE", 2)
    monkeypatch.setattr(unsynced, "MAX_BATCH_WATCHERS", 5)
    cases = (scenario(run_case, seed, page_rows=page_rows, is_old=seed % 4 == 3) for seed in range(16))
    seen = sum(cases, Counter())
    assert set(seen) == {"events", "fragment", "compacted", "periodic", "requested", "unsynced_reads"}


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_watchers_that_resume_together_share_their_reads(scenario, monkeypatch, seed, is_old):
    monkeypatch.setattr(unsynced, "NEAR_REVISIONS", 20)

    async def steps(store, watches):
        rng, streams = store.rng, [Stream(watches) for _ in range((1, 7, 100)[seed])]
        for _ in range(1000):
            store.write({b"%03d/%d" % (rng.randrange(200), rng.randrange(2)): b""})
        expected = 0
        for number in range(100):
            key, end = rng.choice(((b"%03d/0" % number, b""), (b"%03d/" % number, b"%03d0" % number)))
            first = rng.choice((2, rng.randrange(2, store.revision)))
            rng.choice(streams).ask(create_request={"key": key, "range_end": end, "start_revision": first})
            expected += sum(row[3] >= first and covers(key, end, row[0]) for row in store.rows)
        await until(lambda: sum(len(each.responses) for each in streams) >= 100 + expected // 10)
        await until(lambda: not any(each.behind for each in watches.sessions))
        await until(lambda: sum(len(each.events()) for each in streams) == expected)
        assert store.visits < 10 * len(store.rows)

    scenario(steps, seed, page_rows=20, is_old=is_old)
