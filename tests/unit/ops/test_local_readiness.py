"""`comity up` is ready only once every node serves, and gives out the present addresses."""

from types import SimpleNamespace

import pytest

from comity.ops.local import cluster as local


@pytest.fixture
def cluster(tmp_path):
    cluster = local.LocalCluster("127.0.0.1", 7001, tmp_path, [], False, 0)
    cluster.node_ids = {1: 1, 2: 2}
    cluster.children = {node: SimpleNamespace(ready=True, exit_code=None) for node in (1, 2)}
    return cluster


def answer_in_turn(monkeypatch, *statuses):
    """Make the nodes give these statuses, and repeat the last. Return the earlier ones that remain."""
    *earlier, last = statuses
    monkeypatch.setattr(local, "ask", lambda *_: earlier.pop(0) if earlier else last)
    return earlier


def test_changed_address_is_awaited_on_a_follower_that_lags(monkeypatch, cluster):
    stale_answers = {cluster.address(1, 200): 1, cluster.address(2, 200): 3}

    def ask(address, _path):
        stale_answers[address] -= 1
        redis = cluster.address(1) if stale_answers[address] < 0 else "127.0.0.1:1"
        addresses = {"1": {"peer": cluster.address(1, 100), "redis": redis}}
        return {"addresses": addresses, "groups": {"default": {"leader": 1}}}

    monkeypatch.setattr(local, "ask", ask)
    monkeypatch.setattr(local, "post_json", lambda *_: (200, {}))
    cluster._update_addresses()
    assert max(stale_answers.values()) < 0


def test_address_is_updated_despite_an_election(monkeypatch, cluster, capsys):
    stale = [{"addresses": {"1": {}}, "groups": {"default": {"leader": leader}}} for leader in (1, 0, 2)]
    answer_in_turn(monkeypatch, *stale, {"addresses": {}})
    asked = []

    def post_json(address, *_):
        asked.append(address)
        return (200, {}) if address == cluster.address(2, 200) else (409, {"error": "not the leader"})

    monkeypatch.setattr(local, "post_json", post_json)
    cluster._update_addresses()
    assert asked == [cluster.address(1, 200), cluster.address(2, 200)]
    assert not capsys.readouterr().err


@pytest.mark.parametrize("fault", [{"ready": False}, {"links": {"2": False}}])
def test_nodes_must_be_ready_and_linked_at_the_same_time(monkeypatch, cluster, fault):
    settled = {"ready": True, "links": {"2": True, "3": False}}  # Node 3 is not running.
    remaining = answer_in_turn(
        monkeypatch, settled | fault, settled, settled, settled | fault, *[settled] * 3
    )
    cluster._wait_settled()
    assert not remaining


@pytest.mark.parametrize("code", ["TRYAGAIN", "CLUSTERDOWN", "INDETERMINATE"])
def test_keyspace_is_awaited_after_an_error_that_passes(monkeypatch, cluster, code):
    active = {"state": "active", "replication": "chain", "level": "linearizable", "error": ""}
    missing = active | {"state": "missing", "error": f"{code} for now"}
    changes = {"chat": {"state": "missing", "stage": "", "replicas": {}}}
    before = {"ready": True, "catalogue": {"settings": {"chat": missing}, "changes": changes}}
    monkeypatch.setattr(local, "SETTLE_TIMEOUT_S", 0)  # A missing keyspace has its own, longer limit.
    answer_in_turn(monkeypatch, *[before] * 4, {"ready": True, "catalogue": {"settings": {"chat": active}}})
    assert local._report_keyspaces(cluster._wait_settled()) == {"chat": "chain:linearizable"}


def test_long_migration_delays_the_ready_line_only_briefly(monkeypatch, cluster, capsys):
    changes = {"chat": {"state": "moving", "stage": "copying", "replicas": {}}}
    monkeypatch.setattr(local, "SETTLE_TIMEOUT_S", 0)
    answer_in_turn(monkeypatch, {"ready": True, "catalogue": {"changes": changes}})
    cluster._wait_settled()
    assert "not settled yet: keyspace 'chat' is moving" in capsys.readouterr().err
