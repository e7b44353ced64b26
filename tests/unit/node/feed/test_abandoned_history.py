"""Cursors of a change feed after all servers have returned to a disk snapshot."""

import random
from itertools import count

import pytest
from msgspec.structs import replace
from tests.support.feed_consumer import Consumer, brief, finish_migrations, run_until
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster

from comity.keyspaces.creation import MAX_SHARDS
from comity.node.feed.cursors import MAX_CURSOR_BYTES, Cursor, parse_cursor

pytestmark = pytest.mark.slow


class Servers(Cluster):
    """A cluster whose disks can be copied, and whose nodes draw other random numbers in each life."""

    def __init__(self, *arguments, **options):
        self._lives = count()
        super().__init__(*arguments, **options)

    def configured(self, config):
        return replace(config, entropy=b"%d" % next(self._lives))

    def snapshot(self):
        return {
            node: ({name: bytes(data) for name, data in segments.items()}, self.engines[node].crashed())
            for node, segments in self.segments.items()
        }

    def start_from(self, snapshot):
        for node in snapshot:
            self.kill(node)
        self.kept.clear()
        for node, (segments, engine) in snapshot.items():
            self.segments[node] = {name: bytearray(data) for name, data in segments.items()}
            self.engines[node] = engine.crashed()
            self.start(node)
        run_until(self, lambda: all(self.hosts[node].health()[0] for node in snapshot))

    def write(self, name, entries):
        client = Client(self)
        for number in range(entries):
            assert client(f"SET o:{number} {name}") == OK

    def alter(self, options):
        assert Client(self)(f"KEYSPACE ALTER o {options}") == OK
        finish_migrations(self)


def servers_with_feed(options="", nodes=1, **more):
    cluster = started(nodes, Servers, **more)
    assert Client(cluster).pipeline(f"KEYSPACE CREATE o {options}", "CONFIG SET o:comity-changes yes") == [
        OK,
        OK,
    ]
    Consumer(cluster)
    return cluster


def end_of_feed(cluster, cursor=None):
    consumer = Consumer(cluster, cursor=cursor)
    consumer.drain()
    return consumer.cursor


def is_abandoned(cluster, cursor, options="", node=1):
    reply = Consumer(cluster, node=node, cursor=cursor).read(options)
    return isinstance(reply, str) and reply.startswith("BADCURSOR") and "abandoned" in reply


@pytest.mark.ci_cases("chain")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_abandoned_cursor_is_rejected_at_every_length_of_the_new_history(mode):
    cluster = servers_with_feed(f"REPLICATION {mode}", nodes=3)
    cluster.write("shared", 2)
    earlier, snapshot = end_of_feed(cluster), cluster.snapshot()
    cluster.write("abandoned", 6)
    abandoned = end_of_feed(cluster, earlier)
    cluster.start_from(snapshot)
    for _ in range(9):
        for node, options in ((1, ""), (2, "BLOCK 0"), (3, "PREFIX o:other BLOCK 0")):
            assert is_abandoned(cluster, abandoned, options, node)
        cluster.write("new", 1)
    assert brief(Consumer(cluster, cursor=earlier).drain()) == [(b"set", b"o:0", b"new")] * 9


def test_abandoned_cursor_is_rejected_at_a_node_without_a_replica():
    cluster = servers_with_feed("REPLICAS 1", nodes=2)
    snapshot = cluster.snapshot()
    cluster.write("abandoned", 3)
    abandoned = end_of_feed(cluster)
    cluster.start_from(snapshot)
    cluster.write("new", 9)
    assert all(is_abandoned(cluster, abandoned, "BLOCK 0", node) for node in (1, 2))


@pytest.mark.parametrize("options", ["", "BLOCK 0"])
def test_replica_that_cannot_reach_the_others_delivers_no_events(options):
    cluster = servers_with_feed(nodes=3)
    earlier = end_of_feed(cluster)
    cluster.write("doubtful", 3)
    assert len(Consumer(cluster, node=3, cursor=earlier).drain()) == 3
    cluster.cut |= {(3, 1), (3, 2), (1, 3), (2, 3)}
    assert Consumer(cluster, node=3, cursor=earlier).read(options).startswith(("CLUSTERDOWN", "TRYAGAIN"))


@pytest.mark.parametrize("ids_repeat", [False, True])
@pytest.mark.parametrize("targets_were_read", [False, True])
def test_cursor_past_an_abandoned_split_is_rejected_when_the_split_is_repeated(
    targets_were_read, ids_repeat, monkeypatch
):
    if ids_repeat:  # Every gap is empty.
        monkeypatch.setattr("comity.keyspaces.id_gaps.GAP_DIVISOR", 1 << 40)
    cluster = servers_with_feed()
    earlier, snapshot = end_of_feed(cluster), cluster.snapshot()
    cluster.write("abandoned", 3)
    cluster.alter("SHARDS 2")
    consumer = Consumer(cluster, cursor=earlier)
    assert len(consumer.drain() if targets_were_read else consumer.read()) == 3
    cluster.start_from(snapshot)
    assert is_abandoned(cluster, consumer.cursor)
    cluster.write("new", 3)
    cluster.alter("SHARDS 2")
    abandoned, new = (parse_cursor(each).positions.keys() for each in (consumer.cursor, end_of_feed(cluster)))
    assert (abandoned == new) == ids_repeat
    assert is_abandoned(cluster, consumer.cursor)


def test_node_that_remembers_an_abandoned_split_leads_no_cursor_into_its_shards():
    cluster = servers_with_feed("REPLICAS 1 NODES 2", nodes=3)
    earlier, snapshot = end_of_feed(cluster), cluster.snapshot()
    cluster.alter("SHARDS 2")
    cluster.cut = {(3, 1), (3, 2), (1, 3), (2, 3)}
    del snapshot[3]
    cluster.start_from(snapshot)
    cluster.write("new", 1)
    cluster.cut = {(3, 1), (1, 3)}
    assert cluster.hosts[3].metadata_group.catalogue.feeds["o"].handovers
    consumer = Consumer(cluster, node=3, cursor=earlier)
    events = [] if isinstance(reply := consumer.read(), str) else reply
    consumer.move_to(1)
    assert brief(events + consumer.drain()) == [(b"set", b"o:0", b"new")]


def test_cursor_stays_valid_when_the_events_and_the_handover_before_it_have_expired():
    cluster = servers_with_feed()
    assert Client(cluster)("CONFIG SET o:comity-changes-retention 1") == OK
    cluster.alter("SHARDS 2")
    cluster.write("old", 4)
    cursor = end_of_feed(cluster)
    run_until(cluster, lambda: not cluster.hosts[1].metadata_group.catalogue.feeds["o"].handovers)
    run_until(cluster, lambda: not Consumer(cluster, cursor="0").read())
    cluster.write("new", 1)
    assert brief(Consumer(cluster, cursor=cursor).drain()) == [(b"set", b"o:0", b"new")]


def test_cursor_without_digests_is_accepted_and_its_successors_are_protected():
    cluster = servers_with_feed()
    cluster.alter("SHARDS 2")
    cluster.write("before", 4)
    released = Cursor(*parse_cursor(end_of_feed(cluster))[:2], {}, 0).encode()
    cluster.write("unread", 4)
    snapshot = cluster.snapshot()
    cluster.write("abandoned", 4)
    abandoned = end_of_feed(cluster, released)
    cluster.start_from(snapshot)
    cluster.write("new", 20)
    assert is_abandoned(cluster, abandoned)
    values = [event[b"value"] for event in Consumer(cluster, cursor=released).drain("COUNT 1")]
    assert sorted(values) == [b"new"] * 20 + [b"unread"] * 4


def test_cursor_of_the_most_shards_fits_the_limit():
    groups = range(1 << 20, (1 << 20) + MAX_SHARDS)
    cursor = Cursor(1 << 62, dict.fromkeys(groups, 1 << 40), dict.fromkeys(groups, 1 << 31), 1 << 62)
    assert len(cursor.encode()) <= MAX_CURSOR_BYTES
    assert parse_cursor(cursor.encode()) == cursor


@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_each_cursor_is_rejected_or_continues_exactly_and_only_a_return_rejects_it(seed):
    rng, cluster = random.Random(seed), servers_with_feed("SHARDS 2")
    written, snapshot, written_then = set(), cluster.snapshot(), set()
    readers = [(end_of_feed(cluster), frozenset(), 0)]
    """Each cursor, with the values that its reader has consumed and the step at which it was issued."""
    snapshot_step, abandoned_steps, shards = 0, set(), 2
    for step in range(1, 60):
        action = rng.choice(["write"] * 5 + ["read"] * 6 + ["alter", "restart", "snapshot", "return"])
        if action == "write":
            for value in (b"%d-%d" % (step, number) for number in range(rng.randint(1, 4))):
                assert Client(cluster)(["SET", f"o:{rng.randrange(9)}", value]) == OK
                written.add(value)
        elif action == "alter":
            cluster.alter(f"SHARDS {(shards := shards % 3 + 1)}")
        elif action == "restart":
            cluster.start_from(cluster.snapshot())
        elif action == "snapshot":
            snapshot, written_then, snapshot_step = cluster.snapshot(), set(written), step
        elif action == "return":
            cluster.start_from(snapshot)
            written = set(written_then)
            abandoned_steps.update(range(snapshot_step + 1, step))
        else:
            cursor, seen, _ = rng.choice(readers[-3:] + readers[:1])
            consumer = Consumer(cluster, cursor=cursor)
            if isinstance(events := consumer.read(f"COUNT {rng.choice([1, 3, 100])}"), list):
                readers.append((consumer.cursor, seen | {event[b"value"] for event in events}, step))
    for cursor, seen, step in readers:
        if step in abandoned_steps and is_abandoned(cluster, cursor):
            continue
        rest = [event[b"value"] for event in Consumer(cluster, cursor=cursor).drain()]
        assert sorted([*seen, *rest]) == sorted(written)
