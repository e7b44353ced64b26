"""`comity up` is ready only once every node gives out the present addresses."""

from types import SimpleNamespace

from comity.ops.local import cluster as local


def test_changed_address_is_awaited_on_a_follower_that_lags(monkeypatch, tmp_path):
    cluster = local.LocalCluster("127.0.0.1", 7001, tmp_path, [], False, 0)
    cluster.node_ids = {1: 1, 2: 2}
    cluster.children = {node: SimpleNamespace(ready=True, exit_code=None) for node in (1, 2)}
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
