"""Clients made for Redis log in at a cluster with TLS and users: by password, token and certificate."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from comity.chaos.cluster import Cluster
from comity.server.pki_dir import PkiDirectory

pytestmark = pytest.mark.stable_leader

IOREDIS = """
import { readFileSync } from "fs";
import { Redis } from "ioredis";
const [port, ca, password] = process.argv.slice(2);
const tls = { ca: readFileSync(ca) };
const redis = new Redis({ host: "127.0.0.1", port, tls, username: "shop", password });
await redis.set("orders:1", "paid");
const [[, value], [denied]] = await redis.pipeline().get("orders:1").get("carts:1").exec();
console.log(value, denied.message);
redis.disconnect();
"""
DENIED = "NOPERM No permissions to access a key"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(3, directory=tmp_path_factory.mktemp("cluster"), secure=True) as cluster:
        cluster.start()
        with cluster.node(1).client() as admin:
            rights = ("~orders:*", "+@read", "+@write", "+acl|whoami")
            admin.execute_command("ACL", "SETUSER", "shop", "on", ">secret", *rights)
        yield cluster


def logged_in(cluster: Cluster, node: int, **login: Any) -> Any:
    """Return a redis-py client for a node, using TLS and the given credentials."""
    endpoint = cluster.node(node).endpoint
    options = {"ssl": True, "ssl_ca_certs": cluster.login.ca, **login}
    return redis.Redis(endpoint.host, endpoint.redis_port, decode_responses=True, **options)


def test_redis_py_logs_in_by_password_token_and_certificate(cluster: Cluster) -> None:
    """Each method is tried on a different node and grants the same permissions."""
    with cluster.node(1).client() as admin:
        token = admin.execute_command("COMITY.TOKEN", "ISSUE", "shop", "60")[0].decode()
    certificate = str(PkiDirectory(cluster.directory / "secrets").issue_user("shop"))
    ways: list[dict[str, Any]] = [
        {"username": "shop", "password": "secret"},
        {"username": "shop", "password": token},
        {"ssl_certfile": certificate, "ssl_keyfile": certificate.replace(".crt", ".key")},
    ]
    for node, way in enumerate(ways, 1):
        client = logged_in(cluster, node, **way)
        assert client.execute_command("ACL", "WHOAMI") == "shop"
        assert client.set(f"orders:{node}", "paid")
        assert client.get(f"orders:{node}") == "paid"
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("carts:1")
    with pytest.raises(redis.AuthenticationError):
        logged_in(cluster, 1, username="shop", password="wrong").ping()


@pytest.mark.slow
def test_long_pipeline_and_large_reply_pass_through_tls(cluster: Cluster) -> None:
    value = "v" * 100_000
    with logged_in(cluster, 2, username="shop", password="secret", socket_timeout=30) as client:
        pipeline = client.pipeline(transaction=False)
        for _ in range(200):
            pipeline.set("orders:large", value).get("orders:large")
        assert pipeline.execute() == [True, value] * 200
        assert client.mget(["orders:large"] * 200) == [value] * 200


def test_redis_cli_logs_in(cluster: Cluster) -> None:
    if shutil.which("redis-cli") is None:
        pytest.skip("redis-cli is not installed")
    command = [
        "redis-cli",
        "--tls",
        "--cacert",
        cluster.login.ca,
        "-p",
        str(cluster.node(2).endpoint.redis_port),
    ]
    command += ["--user", "shop", "--pass", "secret", "--no-auth-warning"]
    for words, expected in (
        ["SET orders:cli paid", "OK"],
        ["GET orders:cli", "paid"],
        ["GET carts:1", DENIED],
    ):
        done = subprocess.run(
            [*command, *words.split()], capture_output=True, text=True, check=True, timeout=30
        )
        assert done.stdout.strip() == expected


@pytest.mark.soak
def test_ioredis_logs_in(cluster: Cluster, tmp_path: Path) -> None:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    (tmp_path / "client.mjs").write_text(IOREDIS)
    subprocess.run(["npm", "install", "--silent", "ioredis"], cwd=tmp_path, check=True, timeout=120)
    words = ["node", "client.mjs", str(cluster.node(3).endpoint.redis_port), cluster.login.ca, "secret"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=30)
    assert done.stdout.strip() == f"paid {DENIED}"
