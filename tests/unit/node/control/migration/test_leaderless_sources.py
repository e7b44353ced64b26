"""A migration out of a leaderless mode finds every write, even one that only a single replica has."""

import random
from functools import partial
from itertools import product

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster

from comity.node.control.migration import keyed_source, worker
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.runtime.messages.core import KIND_DIRTY_KEYS_REQUEST, KIND_DIRTY_KEYS_RESPONSE
from comity.replica import NEVER, Unknown
from comity.store.state import key_backlog

pytestmark = pytest.mark.slow
WEAK = "quorum OPTION r 1 OPTION w 1"
PAGING = (KIND_DIRTY_KEYS_REQUEST, KIND_DIRTY_KEYS_RESPONSE)


class Leaderless(Cluster):
    """Has the keyspace `k`, and a model of it. Each key is written through one node."""

    def create(self, mode):
        self.leader, self.expected = self.elect(), {}
        self.clients = {node: Client(self, node) for node in self.hosts}
        self.needs_peers = not mode.startswith((WEAK, "gossip"))
        assert self.clients[1](f"KEYSPACE CREATE k REPLICATION {mode}") == OK
        self.run(500)
        return self

    @property
    def catalogue(self):
        return self.hosts[self.leader].metadata_group.catalogue

    def write(self, node, name, value):
        """Set a key, or delete it if `value` is None. If the mode allows, no other replica hears of it."""
        key = f"k:{node}:{name}"
        self.expected[key] = value
        self.cut = set() if self.needs_peers else set(product(self.hosts, repeat=2))
        self.clients[node].send(["DEL", key] if value is None else ["SET", key, value])
        self.cut = set()

    def alter(self, options=""):
        Client(self, self.leader).send(f"KEYSPACE ALTER k REPLICATION raft {options}")
        self.run(5)

    def finish(self, step=lambda: None):
        """Call `step` every 5 ms until the cutover, and then compare the keys with the model."""
        for _ in range(1200):
            if not self.catalogue.desired:
                break
            step()
            self.run(5)
        assert self.catalogue.groups_of("k")[0].replication == "raft", self.notes[-5:]
        self.run(200)
        values = Client(self, self.leader)(["MGET", *self.expected])
        assert dict(zip(self.expected, values, strict=True)) == self.expected


class Unreliable(Leaderless):
    """Loses, repeats and reorders the messages that list keys. Delays and fails the reads of those keys."""

    def __init__(self, nodes, seed):
        self.rng, self.delayed = random.Random(seed), []
        super().__init__(nodes)

    def turned(self, node, turn):
        for peer, envelopes in turn.frames:
            for each in envelopes:
                if each[1] in PAGING:
                    copies = self.rng.choice([0, 1, 1, 1, 2, 2, 3])
                    self.delayed += [partial(self.deliver_frame, node, peer, [each])] * copies
        frames = [(peer, [each for each in some if each[1] not in PAGING]) for peer, some in turn.frames]
        turn.frames = [frame for frame in frames if frame[1]]

    def delay_read(self, node, then, outcome):
        def finish():
            then(Unknown("timed out") if self.rng.random() < 0.15 else outcome)
            self.turn(node)

        self.delayed.append(finish)

    def deliver_some(self):
        waiting, self.delayed = self.delayed, []
        for deliver in waiting:
            if self.rng.random() < 0.35:
                deliver()
            else:
                self.delayed.append(deliver)


@pytest.mark.parametrize(
    ("mode", "options", "seed"),
    [(WEAK, "", 1), (WEAK, "FORCE", 3), ("gossip", "", 4), ("paxos", "", 5)],
)
def test_no_write_is_lost_with_small_pages_on_an_unreliable_network(mode, options, seed, monkeypatch):
    cluster, export = started(kind=Unreliable, seed=seed).create(mode), KeyedReplica.export_key
    rng, end_ms = cluster.rng, cluster.wall_ms + 1200  # Endless writes could outpace such small pages.

    def export_late(group, key, then, *rest):
        export(group, key, partial(cluster.delay_read, group.context.node, then), *rest)

    def step():
        cluster.deliver_some()
        # A key is written for a short time only, so that no later write hides a loss.
        if cluster.wall_ms < end_ms and rng.random() < 0.3:
            value = b"%d" % cluster.wall_ms if rng.random() < 0.8 else None
            cluster.write(rng.randint(1, 3), cluster.wall_ms // 80, value)

    monkeypatch.setattr(KeyedReplica, "export_key", export_late)
    monkeypatch.setattr(keyed_source, "MAX_PAGE_KEYS", 3)
    monkeypatch.setattr(keyed_source, "MAX_QUEUED_KEYS", 6)
    for node, name in product(cluster.hosts, range(24 if mode == WEAK else 6)):
        cluster.write(node, name, b"old")
    cluster.alter(options)
    cluster.finish(step)


@pytest.mark.parametrize("event", ["burst", "overflow", "restart"])
def test_last_writes_of_a_replica_are_copied_even_if_it_loses_track_of_them(event, monkeypatch):
    monkeypatch.setattr(keyed_source, "MAX_PAGE_KEYS", 2)
    cluster = started(kind=Leaderless).create(WEAK)
    for node in cluster.hosts:
        cluster.write(node, "deleted", b"old")
    with monkeypatch.context() as patch:
        patch.setattr(worker, "FREEZE_THRESHOLD_KEYS", -1)
        patch.setattr(worker, "MAX_CATCH_UP_ROUNDS", NEVER)
        cluster.alter()
        cluster.run(600)
        ((copier, _),) = cluster.catalogue.migrations["k"].workers.values()
        node = min(cluster.hosts.keys() - {copier, cluster.leader})
        if event == "overflow":
            patch.setattr(key_backlog, "MAX_BACKLOG_BYTES", 1000)
        for name in range(30):
            cluster.write(node, name, b"new")
        cluster.write(node, "deleted", None)
    if event == "restart":
        cluster.kill(node)
        cluster.start(node)
    cluster.finish()
    assert (f"node {node} lost track" in str(cluster.notes)) == (event != "burst")


@pytest.mark.ci_cases("gossip", "quorum")
@pytest.mark.parametrize("mode", ["gossip", "quorum", WEAK, f"{WEAK} OPTION sloppy true"])
def test_only_force_skips_a_dead_replica_and_it_keeps_the_writes_of_all_others(mode):
    cluster = started(kind=Leaderless).create(mode)
    dead = cluster.leader % 3 + 1
    cluster.kill(dead)
    for node, name in product(cluster.hosts, range(3)):
        cluster.write(node, name, b"kept")
    cluster.alter()
    cluster.run(1500)
    assert cluster.catalogue.groups_of("k")[0].replication != "raft"
    cluster.alter("FORCE")
    cluster.finish()
    assert f"k: migrated without node {dead}" in str(cluster.catalogue.decisions)


def test_key_that_is_listed_again_while_it_is_read_is_read_again(monkeypatch):
    cluster, export, held = started(kind=Leaderless).create(WEAK), KeyedReplica.export_key, []

    def export_late(group, key, then, *rest):
        export(group, key, lambda outcome: held.append(partial(then, outcome)), *rest)

    host = cluster.hosts[1]
    group, feeds = host.router.tables[0].route_key(b"k:1:a"), host.reconciler.migration_workers.feeds
    source, copies = keyed_source.KeyedSource(group, b"", 7, feeds, lambda _: None), []
    monkeypatch.setattr(KeyedReplica, "export_key", export_late)
    for value in (b"old", b"new"):
        cluster.write(1, "a", value)
        source.requeue([b"k:1:a"])
        copies += source.next_batch(9)
        cluster.turn(1)
    while held:
        held.pop()()
        copies += source.next_batch(9)
        cluster.turn(1)
    assert copies[-1] == (b"k:1:a", [[b"SET", b"k:1:a", b"new"]])


def test_force_skips_a_replica_that_dies_during_the_copy(monkeypatch):
    cluster = started(kind=Leaderless).create(WEAK)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "FREEZE_THRESHOLD_KEYS", -1)
        patch.setattr(worker, "MAX_CATCH_UP_ROUNDS", NEVER)
        cluster.alter("FORCE")
        cluster.run(600)
    ((copier, _),) = cluster.catalogue.migrations["k"].workers.values()
    dead = min(cluster.hosts.keys() - {copier, cluster.leader})
    cluster.kill(dead)
    for node in cluster.hosts:
        cluster.write(node, "late", b"kept")
    cluster.finish()
    assert f"k: migrated without node {dead}" in str(cluster.catalogue.decisions)
