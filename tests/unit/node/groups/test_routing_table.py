"""Routing of commands that name several keys."""

from itertools import product

from tests.support.memory_cluster import Cluster

from comity.node.groups import routing_table


def test_keys_whose_group_is_not_known_yet_do_not_make_a_command_cross_shard():
    cluster = Cluster()
    cluster.elect()
    router = cluster.hosts[1].router
    unknown = router.unknown_placeholder
    assert router.common_group([router.default, unknown]) is unknown


def test_keys_are_routed_together_as_they_are_one_by_one(monkeypatch):
    monkeypatch.setattr(routing_table, "MIN_BULK_KEYS", 1)
    cluster = Cluster(1)
    cluster.elect()
    router = cluster.hosts[1].router
    table = router.tables[0]
    for is_ready, missing in product((True, False), ((), (b"new",))):
        table.set_owners({b"named": router.migrating_placeholder}, router.default, is_ready, missing)
        for keys in product((b"a", b"named", b"named:1", b"new:1", b"other:1", b":", b"z"), repeat=3):
            assert table.route_keys(keys) == list(map(table.route_key, keys))
