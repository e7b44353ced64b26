"""A Byzantine keyspace on real nodes, used through the client and the CLI."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.support.backup_commands import run_command
from tests.support.cli_output import output_of
from tests.support.faulty_nodes import PatchedNodes
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster
from comity.formats.versions import SUPPORTED
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT

pytestmark = pytest.mark.slow

COMITY = (sys.executable, "-m", "comity")
POISON = """
from comity.keyspaces import catalogue

honest = catalogue.encode
catalogue.encode = lambda value: b"rubbish" if value.settings else honest(value)
"""
"""Code that makes a node write an undecodable catalogue when a setting is changed."""


@contextmanager
def chartered_cluster(directory: Path) -> Iterator[Cluster]:
    with Cluster(4, network=PatchedNodes(range(1, 6), directory, POISON)) as cluster:
        output_of(
            "charter",
            "create",
            "vault",
            "--members",
            cluster.members,
            "--out",
            cluster.directory,
            "--format",
            ORIGINAL_FORMAT,
        )
        for node in cluster.nodes:
            node.command += ["--charters", str(cluster.directory)]
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with chartered_cluster(tmp_path_factory.mktemp("liar")) as cluster:
        yield cluster


def trust(cluster: Cluster, name: str = "app") -> dict[str, Any]:
    directory = cluster.directory
    return {
        "trust": "quorum",
        "charter": directory / "vault.charter",
        "key": directory / f"client-{name}.key",
    }


def test_verifying_client_supports_data_types_and_transactions(cluster: Cluster) -> None:
    with comity.Client(**trust(cluster), decode_responses=True) as client, client.pipeline() as pipe:
        client.hset("vault:h", "large", "x" * 100_000)
        assert client.hgetall("vault:h") == {"large": "x" * 100_000}
        assert pipe.incr("vault:n").incr("vault:n").execute() == [1, 2]
        pipe.watch("vault:n")
        client.incr("vault:n")
        pipe.multi()
        with pytest.raises(redis.WatchError):
            pipe.set("vault:n", 0).execute()
        with pytest.raises(redis.ResponseError, match="begin with 'vault:'"):
            client.get("other")
        with pytest.raises(redis.ResponseError, match="reply would come from a single node"):
            client.eval("return 1", 0)


def test_charter_amendment_admits_new_client(cluster: Cluster) -> None:
    charter = trust(cluster)["charter"]
    output_of("charter", "amend", charter, "--add-client", "late")

    async def count(call_s: float) -> list[int]:
        async with comity.AsyncClient(**trust(cluster, "late"), call_s=call_s) as client:
            return await asyncio.gather(*[client.incr("vault:late") for _ in range(20)])

    with pytest.raises(redis.RedisError, match="nothing was done"):
        asyncio.run(count(0.3))
    assert "version 2 is active" in output_of("charter", "apply", charter)
    assert sorted(asyncio.run(count(20))) == list(range(1, 21))


def test_charter_upgrade_raises_the_format_under_a_connected_client(cluster: Cluster) -> None:
    charter = trust(cluster)["charter"]
    with comity.Client(**trust(cluster)) as client:
        client.set("vault:owner", "a")
        with pytest.raises(redis.ResponseError, match="syntax error"):
            client.execute_command("SET", "vault:owner", "b", "IFEQ", "a")
        assert f"vault has format {SUPPORTED.newest}" in output_of("charter", "upgrade", charter)
        assert client.execute_command("SET", "vault:owner", "b", "IFEQ", "a")


def test_keyspace_list_shows_byzantine_keyspace(cluster: Cluster) -> None:
    assert "byzantine" in output_of("keyspace", "list", "--url", cluster.endpoints[0].redis_address)


def test_gateway_signs_requests_for_stock_clients(cluster: Cluster) -> None:
    given, endpoint = trust(cluster), cluster.network.endpoint(5)
    words = ("--charter", given["charter"], "--client-key", given["key"], "--redis", endpoint.redis_address)
    command = [*COMITY, "serve", "--gateway", "--stop-with-stdin", *words]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as gateway:
        assert gateway.stdout is not None
        assert gateway.stdout.readline().startswith(b"ready")
        with redis.Redis(endpoint.host, endpoint.redis_port) as client:
            assert client.rpush("vault:list", "a", "b") == 2
    assert gateway.returncode == 0


def test_byzantine_keyspace_stays_available_when_catalogue_is_corrupt(tmp_path: Path) -> None:
    with chartered_cluster(tmp_path) as cluster, comity.Client(**trust(cluster), call_s=30) as client:
        client.set("vault:kept", "yes")
        with cluster.node(2).client() as faulty, pytest.raises(redis.RedisError):
            faulty.config_set("timeout", 99)
        until(
            "two nodes serve only chartered keyspaces",
            lambda: sum("chartered keyspaces only" in n.log.read_text() for n in cluster.nodes) > 1,
        )
        assert client.append("vault:kept", "!") == 4
        until(
            "a quorum has restarted, and reports its status although logins fail",
            lambda: output_of("charter", "show", trust(cluster)["charter"]).count("height") > 2,
            retry_on=AssertionError,
        )


@pytest.mark.soak
def test_chaos_run_detects_malicious_node_without_violation(tmp_path: Path) -> None:
    output = run_command("chaos", "--byzantine", "--minutes", 1, "--history", tmp_path / "history.jsonl")
    assert "was detected" in output
