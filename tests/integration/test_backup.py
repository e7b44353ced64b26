"""The backup, restore and recover commands on real nodes."""

import json
from pathlib import Path

import pytest
from tests.support.backup_samples import KEYSPACES, VALUES, read_all, run_each
from tests.support.cli_output import output_of
from tests.support.real_nodes import RespConnection
from tests.support.waiting import until

import comity
from comity.backup.errors import format_time
from comity.chaos.cluster import Cluster
from comity.ops.backup_control import backup_progress


@pytest.mark.slow
def test_backup_and_survivor_recovery_restore_every_mode_and_type(
    tmp_path: Path,
) -> None:
    (tmp_path / "key").write_text("ab" * 32)
    target = ((tmp_path / "backup").as_uri(), "--encryption-key", f"file:{tmp_path / 'key'}")
    with Cluster(3) as cluster:
        cluster.start()
        survivor = cluster.node(1)
        url, connection = (
            ("--url", survivor.endpoint.redis_address),
            RespConnection(survivor.endpoint.redis_port),
        )
        for name, (words, count) in KEYSPACES.items():
            assert cluster.change("KEYSPACE", "CREATE", name, *words.split()) == b"OK"
            run_each(connection, VALUES, name, count)
        wanted = read_all(connection)
        assert "recovery points start at" in output_of("backup", "start", *target, *url, "--spool", tmp_path)
        try:
            until("the node knows the recovery point", lambda: backup_progress(url[1]).newest_ms)
            before = format_time(json.loads(output_of("backup", "status", *url, "--json"))["newest_ms"])
            connection("SET", "later", "1")
            token = connection("COMITY.SESSION")
        finally:
            output_of("backup", "stop", *url)
        assert json.loads(output_of("backup", "verify", *target, "--json"))["keys"]["default"] == 1

        output_of("restore", *target, "--at", before, "--data", tmp_path / "new", "--unencrypted")
        with comity.open(str(tmp_path / "new" / "node-1")) as store:
            assert read_all(store.execute) == wanted
            # The token is newer than the restore point, but must not block reads.
            store.execute("COMITY.SESSION", token)
            assert store.execute("COMITY.AT", "session", "GET", "later") is None

        output_of("restore", *target, *url, "--keyspace", "orders", "--as", "old")
        assert run_each(connection, VALUES.values(), "old", 8) == wanted["orders"]
        connection.close()

        survivor.kill()
        assert "are a quorum" in output_of("recover", "--data", survivor.data, "--yes", code=2)
        for node in cluster.nodes[1:]:
            node.kill()
        assert "may be lost" in output_of("recover", "--data", survivor.data, code=1)
        output_of("recover", "--data", survivor.data, "--yes")
        assert "recovered without nodes 2, 3" in output_of("audit", "show", survivor.data / "audit")
        for node in cluster.nodes:  # The lost nodes return and must be rejected as non-members.
            node.start()
        cluster.wait_ready(nodes=[survivor])
        until("the lost nodes are rejected", lambda: "has a different cluster key" in survivor.tail(100))
        connection = RespConnection(survivor.endpoint.redis_port)
        assert read_all(connection) == wanted
        assert connection("INCR", "later") == 2
        connection.close()
