"""A numbered database moves to a real PostgreSQL and back, while its application keeps its URL."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support.cli_output import output_of

import comity
from comity.chaos.cluster import Cluster
from comity.chaos.targets.postgresql import PostgreSQL

pytestmark = [pytest.mark.slow, pytest.mark.stable_leader]

JOBS = 100_000


def test_database_moves_to_postgresql_and_back_under_writes(postgresql: PostgreSQL, tmp_path: Path) -> None:
    with Cluster(1) as cluster:
        cluster.start()
        endpoint = cluster.node(1).endpoint
        url = f"redis://{endpoint.host}:{endpoint.redis_port}"
        app, stop = comity.Client.from_url(f"{url}/1"), threading.Event()
        to_postgresql = "--replication", "engine", "--option", f"url={postgresql.url}"

        def alter(name: str, *words: str) -> str:
            output = output_of("keyspace", "alter", name, *words, "--url", url, "--no-wait")
            cluster.settle(120)
            return output

        def push_until_stopped() -> int:
            pushed = 0
            while not stop.wait(0.05):
                pushed += 1
                assert app.pipeline().rpush("jobs", "new").incr("pushed").execute() == [JOBS + pushed, pushed]
            return pushed

        alter(":db1", "--shards", "2")
        assert "with 2 shards" in alter(":db1", *to_postgresql)
        assert "with 2 shards" in output_of("explain", ":db1", "--url", url)
        alter(":db1", "--replication", "raft")
        app.rpush("jobs", *range(JOBS))
        once = "CLIENT", "ONCE", "app", 1, "INCR", "counter"
        plain = cluster.node(1).client()
        plain.select(1)
        assert plain.execute_command(*once) == 1
        with ThreadPoolExecutor(1) as pool:
            pushing = pool.submit(push_until_stopped)
            try:
                for words in ((*to_postgresql, "--shards", "1"), ("--replication", "raft")):
                    assert "warning" not in alter(":db1", *words)
                    assert f": {words[1]}," in output_of("explain", ":db1", "--url", url)
                    assert plain.execute_command(*once) == 1
            finally:
                stop.set()
        assert app.lrange("jobs", 0, -1) == [b"%d" % job for job in range(JOBS)] + [b"new"] * pushing.result()

        dump = tmp_path / "dump.rdb"
        output_of("export", dump, "--url", url)
        alter(":db2", *to_postgresql)
        output_of("import", dump, "--database", "1", "--url", f"{url}/2")
        plain.select(2)
        assert plain.llen("jobs") == JOBS + pushing.result()
        assert "--skip-external" in output_of("export", tmp_path / "second.rdb", "--url", url, code=1)
        app.close()
