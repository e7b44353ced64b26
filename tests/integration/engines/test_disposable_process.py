"""`comity serve --backend` on a real PostgreSQL: the database is all that must be kept."""

import socket
import subprocess
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest
import redis
from tests.support.cli_output import output_of
from tests.support.job_queues import PATIENCE_S, JobQueues
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports
from comity.chaos.targets.postgresql import PostgreSQL, find_bin_directory
from comity.client.leases import Lease
from comity.node.dispatch.disposable import REJECTED
from comity.store.command_table import TABLE, find_subcommand


@contextmanager
def serving(directory, backend, *flags, awaited="ready node"):
    """Run a process, end it with SIGKILL, and check that it has left no file."""
    process = DisposableProcess(directory, backend, *flags)
    process.start()
    try:
        process.wait_for(awaited)
        yield process
    finally:
        process.kill()
        process.client.close()
    process.home.rmdir()


@pytest.fixture(scope="module")
def pair(postgresql, tmp_path_factory):
    """Two processes that have started at the same time."""
    words = tmp_path_factory.mktemp("pair"), postgresql.url, "--cluster", "pair", "--set", "timeout=1h"
    with serving(*words, awaited="") as first, serving(*words) as second:
        first.wait_for("ready node")
        yield first, second


def test_queued_celery_jobs_run_after_a_kill_and_a_restore_elsewhere(postgresql, tmp_path):
    programs = find_bin_directory()
    with (
        serving(tmp_path, postgresql.url) as first,
        closing(JobQueues(tmp_path, ["celery"], [first.url], [], backlog=19)) as queues,
    ):
        queues.start_producers()
        queues.wait("20 jobs are queued", lambda: len(queues.jobs("sent")) == 20)
    dump = subprocess.check_output([programs / "pg_dump", "--no-owner", postgresql.url])
    with PostgreSQL(1) as other:
        subprocess.run([programs / "psql", other.url], input=dump, check=True, capture_output=True)
        with (
            serving(tmp_path, other.url) as second,
            closing(JobQueues(tmp_path, ["celery"], [], [second.url])) as queues,
        ):
            queues.wait("every job has run once", lambda: queues.jobs("ran") == queues.jobs("sent"))


def test_overlapping_processes_count_exactly(pair):
    def work(process):
        for _ in range(30):
            process.client.pipeline().incr("count").rpush("large", "x" * 2000).execute()
            process.client.eval("return redis.call('INCR', 'count')", 0)
            process.client.rpush(f"own:{process.port}", str(process.port) * 400)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, pair))
    for process, other in (pair, pair[::-1]):
        assert (process.client.get("count"), process.client.llen("large")) == (b"120", 60)
        assert process.client.lrange(f"own:{other.port}", 0, -1) == [b"%d" % other.port * 400] * 30


def test_tools_show_database_0_in_the_backend(pair):
    assert "keyspace default, engine" in output_of("status", "--url", pair[0].url)
    assert [row[1] for row in pair[0].client.execute_command("KEYSPACE", "LIST")] == [b"engine"] * 16


def test_every_database_is_shared_and_flushed(pair):
    first, second = (redis.Redis.from_url(f"{each.url}/15") for each in pair)
    with first, second:
        assert second.get("key") is None
        first.set("key", 15)
        assert (second.get("key"), pair[1].client.get("key")) == (b"15", None)
        with pytest.raises(redis.ResponseError):
            first.move("key", 0)
        pair[1].client.flushall()
        assert first.keys() == []


def test_watches_request_ids_sessions_and_leases_span_processes(pair):
    first, second = (each.client for each in pair)
    with first.pipeline() as watching:
        watching.watch("absent")
        second.set("absent", 1)
        second.delete("absent")
        watching.multi()
        with pytest.raises(redis.WatchError):
            watching.set("absent", 2).execute()
    once = "CLIENT", "ONCE", "app", 1, "INCR", "once"
    assert first.execute_command(*once) == second.execute_command(*once) == 1
    second.execute_command("COMITY.SESSION", first.execute_command("COMITY.SESSION"))
    assert second.execute_command("COMITY.AT", "session", "GET", "once") == b"1"
    tokens = []
    for process in (*pair, *pair):
        with closing(comity.Client.from_url(process.url)) as client, Lease(client, "lease") as lease:
            tokens.append(lease.number)
    assert tokens == sorted(set(tokens))


def test_write_at_one_process_wakes_and_invalidates_clients_of_the_other(pair):
    first, second = pair
    connection = redis.Connection(host="127.0.0.1", port=first.port, protocol=3, socket_timeout=PATIENCE_S)
    connection.send_command("BLPOP", "awaited", 0)
    until("the client is blocked", lambda: first.client.info("clients")["blocked_clients"])
    second.client.rpush("awaited", "job")
    assert connection.read_response() == [b"awaited", b"job"]
    connection.disconnect()
    with socket.create_connection(("127.0.0.1", first.port), PATIENCE_S) as raw, raw.makefile("rb") as lines:
        raw.sendall(b"HELLO 3\r\nCLIENT TRACKING ON\r\nGET cached\r\n")
        assert b"_\r\n" in lines
        second.client.set("cached", 1)
        assert b"invalidate\r\n" in lines


def test_messages_counts_and_status_span_processes(pair):
    first, second = pair
    texts = [b"same", b"same", bytes(9 << 20), b"last"]
    with first.client.pubsub() as subscriber:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=PATIENCE_S)["type"] == "subscribe"
        until("the subscriber counts", lambda: second.client.pubsub_numsub("news") == [(b"news", 1)])
        for text in texts:
            second.client.publish("news", text)
        assert [subscriber.get_message(timeout=PATIENCE_S)["data"] for _ in texts] == texts
    assert f"other process: 127.0.0.1:{second.port} on " in output_of("status", "--url", first.url)


def test_what_only_the_process_could_keep_is_rejected(pair):
    client = pair[0].client
    for name in REJECTED:
        words = name.upper().encode().split(b"|")
        entry = find_subcommand(TABLE[words[0]], words[1]) if words[1:] else TABLE[words[0]]
        padding = abs(entry.arity) - len(words)
        with pytest.raises(redis.ResponseError, match="not available with --backend"):
            client.execute_command(*words, *["1"] * padding)
    with pytest.raises(redis.ResponseError):
        client.pipeline().config_set("timeout", 5).execute()
    assert client.config_get("timeout") == {"timeout": "3600"}
    body = b'{"action": "add", "node": 2, "peer": "127.0.0.1:%d", "redis": ""}' % free_ports(1)[0]
    address, headers = f"http://127.0.0.1:{pair[0].admin_port}/members", {"Content-Type": "application/json"}
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(urllib.request.Request(address, body, headers))
    with caught.value as response:
        assert b"not available with --backend" in response.read()


def test_backup_and_export_recommend_the_tools_of_the_backend(pair, tmp_path):
    for words in ("export", tmp_path / "dump.rdb"), ("backup", "run", (tmp_path / "backup").as_uri()):
        assert "pg_dump" in output_of(*words, "--url", pair[0].url, code=2)


def test_no_write_is_acknowledged_without_the_backend(postgresql, pair, tmp_path):
    def write():
        with suppress(redis.RedisError):
            return process.client.incr("early")

    pair[0].client.set("early", 100)  # That is under another name.
    words = tmp_path, postgresql.url, "--cluster", "late"
    postgresql.primary.kill()
    with serving(*words, awaited="waiting for the backend") as process:
        assert not write()
        postgresql.primary.start()
        assert until("the first write", write, PATIENCE_S, pause_s=0.002) == 1
        assert "backend has other keys" in process.log.read_text()
        postgresql.primary.kill()
        assert not write()
    postgresql.primary.start()
    postgresql.wait_ready()
    with serving(*words) as replacement:
        assert replacement.client.get("early") == b"1"
        assert "backend has other keys" not in replacement.log.read_text()


def test_users_and_tls_come_from_the_secrets(postgresql, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    password = output_of("init", "--at", "1=127.0.0.1").partition("only once): ")[2].split()[0]
    secrets = tmp_path / "comity-secrets"
    with serving(tmp_path, postgresql.url, "--secrets", secrets / "node-1") as process:
        tls = {"host": "127.0.0.1", "port": process.port, "ssl": True, "ssl_ca_certs": secrets / "ca.crt"}
        with redis.Redis(**tls, retry=None) as client, pytest.raises(redis.AuthenticationError):
            client.set("secure", 1)
        with redis.Redis(**tls, username="admin", password=password) as client:
            assert client.incr("secure") == 1


def test_cluster_that_attaches_the_rows_fences_the_process_and_its_replacement(postgresql, tmp_path):
    postgresql.sql("CREATE DATABASE growing OWNER comity")
    url = postgresql.url.replace("/postgres", "/growing")
    with serving(tmp_path, url) as process, Cluster(1) as cluster:
        process.client.select(1)
        process.client.set("key", "kept")
        cluster.start()
        cluster.change("KEYSPACE", "ATTACH", ":db1", "URL", url)
        with pytest.raises(redis.RedisError, match="attached"):
            process.client.set("key", "late")
        with cluster.node(1).client() as client:
            client.select(1)
            assert client.get("key") == b"kept"
    with serving(tmp_path, url, awaited="a cluster has attached"):
        pass
