"""Routing of commands that name several keys."""

from tests.support.memory_cluster import Cluster


def test_keys_whose_group_is_not_known_yet_do_not_make_a_command_cross_shard():
    cluster = Cluster()
    cluster.elect()
    router = cluster.hosts[1].router
    unknown = router.unknown_placeholder
    assert router.common_group([router.default, unknown]) is unknown
