"""A change feed on a real node, across a split and a restore from a backup."""

from pathlib import Path

import pytest
from tests.support.backup_commands import run_command
from tests.support.cli_output import output_of
from tests.support.real_nodes import RespConnection

import comity
from comity.chaos.cluster import Cluster
from comity.server.embedded.store import CommandError


@pytest.mark.slow
def test_cursor_survives_a_split_but_not_a_restore(tmp_path: Path) -> None:
    target = (tmp_path / "backup").as_uri()
    with Cluster(1) as cluster:
        cluster.start()
        endpoint = cluster.node(1).endpoint
        url, call = ("--url", endpoint.redis_address), RespConnection(endpoint.redis_port)
        assert (
            cluster.change("KEYSPACE", "CREATE", "o")
            == call("CONFIG", "SET", "o:comity-changes", "yes")
            == b"OK"
        )
        cursor, _ = call("COMITY.CHANGES", "o", "$")
        call("SET", "o:a", "1")
        output_of("backup", "start", target, *url, "--spool", tmp_path)
        try:
            cluster.change("KEYSPACE", "ALTER", "o", "SHARDS", "2")
            call("SET", "o:b", "2")
        finally:
            output_of("backup", "stop", *url)
        for key in (b"o:a", b"o:b"):
            cursor, (event,) = call("COMITY.CHANGES", "o", cursor)
            assert event[3] == key
        call.close()
    run_command("restore", target, "--data", tmp_path / "new")
    with comity.open(str(tmp_path / "new" / "node-1")) as store:
        assert store.execute("MGET", "o:a", "o:b") == [b"1", b"2"]
        with pytest.raises(CommandError, match="BADCURSOR"):
            store.execute("COMITY.CHANGES", "o", cursor)
        cursor, _ = store.execute("COMITY.CHANGES", "o", "$")
        store.execute("DEL", "o:a")
        assert len(store.execute("COMITY.CHANGES", "o", cursor)[1]) == 1
