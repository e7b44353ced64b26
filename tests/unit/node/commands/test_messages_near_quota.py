"""Disposable processes leave the rest of a backend's quota to the keys."""

import random

import pytest
from tests.support.shared_processes import FAULTS, SharedProcesses
from tests.support.tracking_caches import FRESH, KEY, Cache, Cell, Line, Processes
from tests.support.verdicts import reports_of

from comity.formats.versions import SUPPORTED
from comity.node.status.verdict import judge
from comity.protocols.engine.contract import Full, QuotaUse
from comity.simulator.runtime.external_backend import ETCD, SimulatedEngine
from comity.units import MIB

pytestmark = pytest.mark.slow

QUOTA_BYTES = 8 * MIB
SUBSCRIBE = "SUBSCRIBE", "news"
SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 30))]


class EngineWithHistory(SimulatedEngine):
    """Takes over a world's backend. As in etcd, every revision counts until it is compacted."""

    def __init__(self, world):
        vars(self).update(vars(world.engine))
        world.engine = self
        self.compact()

    def compact(self):
        self.used_bytes = sum(len(row.value) for rows in self.rows.values() for row in rows.values())

    def fill(self):
        self.used_bytes = QUOTA_BYTES * 4 // 5

    def quota_use(self):
        return QuotaUse(self.used_bytes, QUOTA_BYTES)

    def _count(self, rows):
        self.used_bytes += sum(len(row.place) + len(row.value or b"") for row in rows)
        if self.used_bytes > QUOTA_BYTES:
            raise Full("database space exceeded")

    def write(self, space, rows):
        self._count(rows)
        return super().write(space, rows)

    def commit(self, space, commit):
        self._count(commit.rows)
        return super().commit(space, commit)


@pytest.fixture
def world():
    world = SharedProcesses(ETCD, SUPPORTED.newest)
    EngineWithHistory(world)
    return world


def publish(process, text):
    return process.client(("PUBLISH", "news", text))


def events(process):
    return [each for each in map(str, process.notes) if "messages" in each or "scripts" in each]


def wait_for_pause(world, *processes):
    world.engine.fill()
    world.wait(lambda: all("quota" in each.exchange.error for each in processes))


@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", SEEDS)
def test_publishing_more_than_the_quota_is_a_gap_and_leaves_room_for_keys(world, seed):
    rng, processes = random.Random(seed), world.start(3)
    sender, sent = processes[0], []
    local, *remote = [each.client(SUBSCRIBE) for each in processes]
    for each in processes:
        each.fault = lambda: rng.choice(FAULTS) if rng.random() < 0.1 else ""
    while sum(map(len, sent)) < 2 * QUOTA_BYTES:
        sent.append(b"%d" % len(sent) + bytes(rng.choice((0, 100_000, 400_000, 3 * MIB))))
        publisher = publish(sender, sent[-1])
        world.run(rng.choice((10, 60)))
        world.wait(lambda: publisher.replies)  # noqa: B023
    for each in processes:
        each.fault = lambda: ""
    world.run(2000)
    assert sender.ask("SET", "key", bytes(500_000)) == b"OK"
    assert local.messages == (sent[: len(local.messages)] if local.is_closed else sent)
    assert all(each.is_closed and each.messages == sent[: len(each.messages)] for each in remote)

    uninformed = processes[1].client(SUBSCRIBE)
    publish(sender, "dropped")
    world.run(500)
    world.engine.compact()
    world.wait(lambda: uninformed.is_closed and not any(each.exchange.error for each in processes))
    subscriber = processes[1].client(SUBSCRIBE)
    publish(sender, "resumed")
    world.run(1000)
    assert (uninformed.messages, subscriber.messages, subscriber.is_closed) == ([], [b"resumed"], False)
    assert "messages are shared again" in events(sender)[-1]


def test_heartbeats_counts_and_scripts_take_no_space_and_nobody_is_taken_for_dead(world):
    first, second = world.start(2)
    subscriber = second.client(SUBSCRIBE)
    wait_for_pause(world, first, second)
    world.run(1000)
    rows = dict(world.rows)
    first.client(("SUBSCRIBE", "other"))
    loader = first.client(("SCRIPT", "LOAD", "return 7"))
    world.run(35_000)
    assert world.rows == rows
    assert first.ask("EVALSHA", loader.replies[0], "0") == 7
    for event in ("messages are not shared", "scripts are not shared"):
        assert sum(event in each and "quota" in each for each in events(first)) == 1
    world.engine.compact()
    world.wait(lambda: second.ask("PUBSUB", "NUMSUB", "other") == [b"other", 1])
    assert second.ask("EVALSHA", loader.replies[0], "0") == 7
    assert not subscriber.is_closed


@pytest.mark.parametrize("follows_outage", [False, True])
def test_status_names_the_quota_while_messages_are_dropped(world, follows_outage):
    first, _ = world.start(2)
    first.fault = lambda: "refused" if follows_outage else ""
    world.run(1500)
    first.fault = lambda: ""
    wait_for_pause(world, first)
    world.run(12_000)
    (problem,) = judge(reports_of(first)).problems
    assert problem.name == "task-failing"
    assert "75% of the backend's quota" in str(problem)


@pytest.mark.parametrize(("use", "warnings"), [(None, 1), (QuotaUse(0, -1), 0), (QuotaUse(0, MIB), 0)])
def test_unknown_quota_is_logged_once_and_drops_nothing(world, use, warnings):
    world.engine.quota_use = lambda: use
    first, second = world.start(2)
    subscriber = second.client(SUBSCRIBE)
    world.run(3000)
    publish(first, "sent")
    world.wait(lambda: subscriber.messages == [b"sent"], 500)
    assert [event for _, event, _ in first.notes].count("quota is unknown") == warnings


def test_blocked_client_wakes_while_messages_are_dropped(world):
    first, second = world.start(2)
    wait_for_pause(world, first, second)
    worker = second.client(("BLPOP", "jobs", "0"))
    world.run(100)
    first.ask("RPUSH", "jobs", "job")
    world.wait(lambda: worker.replies == [[b"jobs", b"job"]], 1500)


def test_broadcast_cache_is_flushed_while_messages_are_dropped():
    world = Processes()
    EngineWithHistory(world)
    cache, writer = Cache(world, Cell("BCAST", 3, "none"), Line(world, world.here)), Line(world, world.there)
    world.run(1000)
    wait_for_pause(world, world.here, world.there)
    for value in ("1", "2"):
        cache.fill()
        writer(f"SET {KEY} {value}")
        world.run(3000)
        assert cache.outcome(value.encode()) == FRESH


def test_process_that_comes_and_goes_reports_its_dropped_messages_and_a_lone_one_is_healthy(world):
    world.engine.fill()
    (first,) = world.start()
    world.run(2000)
    assert not events(first)
    (second,) = world.start()
    for stops in (False, True):
        subscriber = first.client(SUBSCRIBE)
        publish(second, "dropped")
        if stops:
            world.stop(second)
        world.wait(lambda: subscriber.is_closed, 2000)  # noqa: B023
        assert not subscriber.messages
    world.wait(lambda: not first.exchange.error, 1000)
    world.engine.compact()
    (third,) = world.start()
    subscriber = third.client(SUBSCRIBE)
    publish(first, "sent")
    world.wait(lambda: subscriber.messages == [b"sent"], 500)
    assert sum("not shared" in each for each in events(first)) == 1
