"""`comity restore --before` on real nodes, starting with the commands of its runbook."""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import redis
from tests.support.backup_samples import KEYSPACES, VALUES, read_all, run_each
from tests.support.cli_output import output_of
from tests.support.real_nodes import RespConnection
from tests.support.runbooks import blocks
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.ops.backup_control import backup_progress
from comity.ops.errors import CommandError
from comity.ops.restore.differences import Comparison
from comity.ops.restore.undo import plan_undo

pytestmark = pytest.mark.stable_leader


def documented(heading: str, directory: Path) -> list[list[str]]:
    """Return the arguments of the comity commands in a section of the page, with its files in `directory`."""
    text = "".join(blocks("backup.md", heading, "console")).replace("file:///tmp", directory.as_uri())
    text = text.replace("file:backup.key", f"file:{directory}/backup.key")
    return [shlex.split(line) for line in re.findall(r"^\$ comity (.*)", text, re.MULTILINE)]


@contextmanager
def backed_up(nodes: int, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Cluster, int]]:
    """Start a cluster and its backup, and yield the cluster and a node's port."""
    (directory / "backup.key").write_text("ab" * 32)
    with Cluster(nodes) as cluster:
        cluster.start()
        monkeypatch.setenv("COMITY_URL", url := cluster.node(1).endpoint.redis_address)
        output_of(*documented("Starting a backup", directory)[0], "--spool", directory)
        try:
            yield cluster, cluster.node(1).endpoint.redis_port
        finally:
            if backup_progress(url) is not None:
                output_of("backup", "stop")


@contextmanager
def no_bar(what):
    yield lambda *_: None


def contents(clients: list[redis.Redis]) -> list[dict]:
    return [{key: (each.dump(key), each.pexpiretime(key)) for key in each.scan_iter()} for each in clients]


@pytest.mark.soak_after_first
@pytest.mark.parametrize("nodes", [1, 3])
def test_runbook_undoes_a_flushall_of_three_databases(tmp_path, monkeypatch, nodes):
    with backed_up(nodes, tmp_path, monkeypatch) as (_, port):
        clients = [redis.Redis(port=port, db=number) for number in range(3)]
        for number, client in enumerate(clients):
            client.mset({f"key:{each}": f"{number}.{each}" for each in range(100)})
            client.rpush("list", *range(300))
            client.set("visits", 41, ex=3600)
        wanted = contents(clients)
        clients[1].set("brief", "v", px=300)
        clients[1].hset("fields", "a", "b")
        clients[1].execute_command("HPEXPIRE", "fields", 300, "FIELDS", 1, "a")
        clients[2].flushall()
        clients[0].incr("visits")
        clients[0].set("cart:7", "new")
        later = contents(clients)

        list_events, restore = documented("Undoing a flush, swap or drop", tmp_path)
        until("the outcome is recorded", lambda: "unknown" not in output_of(*list_events))
        assert re.search(
            r"^1 .* FLUSHALL +default +\S+ +done +database 0, database 1, database 2$",
            output_of(*list_events),
            re.MULTILINE,
        )
        preview = output_of(*restore, code=1)
        assert "database 0: 101 missing keys to restore" in preview
        assert "1 later write to replace: 'visits'\n  1 later key to delete: 'cart:7'" in preview
        assert "database 1: 102 missing keys to restore" in preview
        assert "nothing was changed: pass --yes" in preview
        assert contents(clients) == later

        assert "restored to just before event 1" in output_of(*restore, "--yes")
        assert contents(clients) == wanted

        clients[2].ltrim("list", 0, 9)  # As if the restore had been interrupted.
        again = json.loads(output_of(*restore, "--yes", "--json"))
        assert [part["changed"] for part in again["parts"]] == [0, 0, 1]
        assert contents(clients) == wanted

        clients[0].set("seen", "v")
        with plan_undo(f"127.0.0.1:{port}", restore[1], restore[3], 1, [0], no_bar) as undo:
            clients[0].set("unseen", "v")
            undo.apply()
            with (
                patch.object(Comparison, "apply", side_effect=KeyboardInterrupt),
                pytest.raises(CommandError, match="interrupted; it is partly restored; run the same"),
            ):
                undo.apply()
        assert (clients[0].exists("seen"), clients[0].exists("unseen")) == (0, 1)
        assert not undo.parts[0].is_restored

        output_of("backup", "stop")
        clients[0].set("unsaved", "v")
        clients[0].flushdb()
        restore[-1] = "2"
        assert "pass --partial" in output_of(*restore, "--yes", code=1)
        assert clients[0].dbsize() == 0
        partly = output_of(*restore, "--yes", "--partial", code=1)
        assert "the restore is incomplete" in partly
        assert "restored to" not in partly
        assert (clients[0].exists("unseen"), clients[0].exists("unsaved")) == (1, 0)


@pytest.mark.soak
def test_restore_brings_a_search_index_back_with_its_documents(tmp_path, monkeypatch):
    with backed_up(1, tmp_path, monkeypatch) as (_, port):
        call = RespConnection(port)
        restore = documented("Undoing a flush, swap or drop", tmp_path)[1][:-1]
        assert call("FT.CREATE", "i", "SCHEMA", "n", "NUMERIC") == b"OK"
        for event, command in enumerate(["FLUSHDB", "FT.DROPINDEX i DD"], 1):
            call("HSET", f"document:{event}", "n", str(event))
            assert (call(*command.split()), call("DBSIZE"), call("FT._LIST")) == (b"OK", 0, [])
            output_of(*restore, event, "--yes")
            assert call("FT.SEARCH", "i", "@n:[1 2]", "LIMIT", "0", "0") == [event]


@pytest.mark.soak
def test_restore_covers_every_mode_and_type_and_a_drop(tmp_path, monkeypatch):
    with backed_up(3, tmp_path, monkeypatch) as (cluster, port):
        call = RespConnection(port)
        restore = documented("Undoing a flush, swap or drop", tmp_path)[1][:-1]
        for name, (words, count) in KEYSPACES.items():
            assert cluster.change("KEYSPACE", "CREATE", name, *words.split()) == b"OK"
            run_each(call, VALUES, name, count)
        wanted = read_all(call)
        assert call("FLUSHALL") == b"OK"
        assert call("DBSIZE") == 0
        output_of(*restore, 1, "--yes")
        assert read_all(call) == wanted
        again = json.loads(output_of(*restore, 1, "--yes", "--json"))
        assert [part["name"] for part in again["parts"] if part["changed"]] == []

        assert call("SET", "orders:last", "v") == b"OK"
        assert call("KEYSPACE", "DROP", "orders", "DELETE") == b"OK"
        output_of(*restore, 2, "--yes")
        assert (read_all(call), call("GET", "orders:last")) == (wanted, b"v")
        assert b"orders" in [row[0] for row in call("KEYSPACE", "LIST")]
        call.close()
