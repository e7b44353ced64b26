"""A gateway proxies commands, so a stock client that knows only its address survives leader failures."""

import shutil
import subprocess
import sys

import pytest
import redis
from tests.support.cli_output import run_in_process
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster, Node, serve_command
from comity.chaos.network import Loopback

pytestmark = pytest.mark.slow


def test_gateway_client_sees_no_error_when_leader_is_killed() -> None:
    network = Loopback(range(1, 5))
    with Cluster(3, network=network) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", "orders", "SHARDS", "4")
        endpoint, data = network.endpoint(4), cluster.directory / "node-4"
        command = serve_command(endpoint, cluster.endpoints, data, "rocksdb")
        command += ["--gateway", "--with-database-0"]
        gateway = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
        try:
            gateway.start()
            until("the gateway is healthy", gateway.healthy)
            addresses = [each.endpoint.redis_address for each in cluster.nodes]
            with (
                gateway.client(10.0) as client,
                redis.Redis("127.0.0.1", endpoint.redis_port, db=1, socket_timeout=10) as cache,
                comity.Client(nodes=addresses, db=1, call_s=20) as direct,
            ):
                nodes, _, _ = client.execute_command("COMITY.ROUTES")
                assert sorted(node[0] for node in nodes) == [1, 2, 3], "no client is sent to a gateway"
                quorum = until(
                    "the gateway is connected to a majority",
                    lambda: client.execute_command("SENTINEL", "CKQUORUM", "default"),
                    retry_on=redis.ResponseError,
                )
                assert quorum[:4] in (b"OK 2", b"OK 3")
                for number in range(400):
                    if number == 100:
                        cluster.wait_leader().kill()
                    client.set(f"orders:{number}", number)
                    client.set(f"key:{number}", number)
                    if number % 20 == 0:
                        assert cache.incr("key:0") + 1 == direct.incr("key:0") == number // 10 + 2
                assert [int(each or -1) for each in client.mget([f"key:{n}" for n in range(400)])] == list(
                    range(400)
                )
            status = gateway.status()
            assert status is not None
            assert set(status["groups"]) == {"default"}, "a gateway hosts no keyspace replica"
        finally:
            gateway.kill()


def test_gateway_holds_a_stock_client_through_an_outage_but_not_comitys_own() -> None:
    network = Loopback(range(1, 3))
    with Cluster(1, network=network) as cluster:
        cluster.start()
        endpoint, data = network.endpoint(2), cluster.directory / "node-2"
        command = serve_command(endpoint, cluster.endpoints, data, "rocksdb")
        command += ["--gateway", "--with-database-0"]
        gateway = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
        stock = redis.Connection(host="127.0.0.1", port=endpoint.redis_port, db=1, socket_timeout=30)
        try:
            gateway.start()
            until("the gateway is healthy", gateway.healthy)
            for args in (("CONFIG", "SET", "comity-outage", "wait"), ("SET", "n", 0)):
                stock.send_command(*args)
                assert stock.read_response() == b"OK"
            cluster.node(1).kill()
            stock.send_command("INCR", "n")
            with comity.Client(nodes=[endpoint.redis_address], call_s=8, socket_timeout=8) as own:
                with pytest.raises(redis.RedisError):
                    own.get("n")
                with gateway.client() as client:
                    assert "errorstat_CLUSTERDOWN" in client.info("errorstats")
            cluster.node(1).start()
            assert stock.read_response() == 1
        finally:
            stock.disconnect()
            gateway.kill()


def test_wiped_gateway_serves_again_and_stores_no_value_of_an_isolated_database() -> None:
    network = Loopback(range(1, 3))
    with Cluster(1, network=network) as cluster:
        cluster.start()
        endpoint, data = network.endpoint(2), cluster.directory / "node-2"
        command = [*serve_command(endpoint, cluster.endpoints, data, "rocksdb"), "--gateway"]
        gateway = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
        url = f"redis://{cluster.node(1).endpoint.redis_address}"
        addresses = endpoint.peer_address, endpoint.redis_address

        def run(*words: str) -> str:
            return subprocess.check_output([sys.executable, "-m", "comity", *words, "--url", url], text=True)

        def push() -> int:
            gateway.start()
            until("the gateway is healthy", gateway.healthy)
            with gateway.client(10.0) as client:
                return client.rpush("jobs", "a-private-value")

        def stores_value() -> bool:
            return any(b"a-private-value" in path.read_bytes() for path in data.rglob("*") if path.is_file())

        try:
            gateway.start()
            until("the refusal", lambda: "it would store all of database 0" in gateway.output(), 30)
            gateway.kill()
            refused = run_in_process("member", "add", "--gateway", 2, endpoint.peer_address, "--url", url)
            assert (refused.returncode, "keyspace isolate" in refused.stderr) == (1, True), refused.stderr
            assert list(cluster.node(1).status()["addresses"]) == ["1"]
            run("member", "add", "--gateway", "--with-database-0", "2", *addresses)
            assert push() == 1
            assert " gateway " in run("member", "list")
            assert run("keyspace", "isolate").startswith("isolated")
            gateway.kill()
            assert stores_value()
            shutil.rmtree(data)
            assert push() == 2
            assert " gateway " in run("status", "--wait")
        finally:
            gateway.kill()
        assert not stores_value()
