"""The PSYNC source against real servers. A mirror that reads only the reported keys must equal the server."""

import shutil
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
import redis
from redis.crc import key_slot
from tests.support.import_sources import LIBRARY, fill, fill_large, raw_client, source_cluster, source_server
from tests.support.waiting import until

from comity.ops.follow import redis_block
from comity.ops.follow.psync.source import PsyncForbiddenError, PsyncSource
from comity.ops.follow.source import SourceLostKeysError, WritesNotBlockedError
from comity.ops.stopwatch import Stopwatch
from comity.ops.transfer.connection import BulkConnection
from comity.ops.transfer.servers import SourceServers, source_options
from comity.store.types.json.stored import text_of

REDIS, VALKEY = shutil.which("redis-server"), shutil.which("valkey-server")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(REDIS is None, reason="redis-server is not installed")]
PROGRAMS = pytest.mark.parametrize("program", [program for program in (REDIS, VALKEY) if program])
AT_ONCE = "repl-diskless-sync-delay 0"


class Mirror:
    """The strings and expiry times of a source, as a follower learns them. Other values are None."""

    def __init__(self, source):
        self.source, self.data, self.loads = source, {}, 0

    def step(self):
        source = self.source
        changes = source.advance(0.01)
        assert not changes.losses
        self.loads += changes.everything
        whole = {*source.databases(), *(n for n, _ in self.data)} if changes.everything else changes.databases
        self.data = {name: value for name, value in self.data.items() if name[0] not in whole}
        found = [((n, key), stored) for n in whole for key, stored in source.keys(n)]
        for name, stored in found + [(name, source.find(*name)) for name in changes.keys]:
            self.data.pop(name, None)
            if stored:
                assert not stored.rejection
                value, _, expires_ms = stored.cell
                self.data[name] = value if isinstance(value, bytes) and len(value) < 100 else None, expires_ms

    def run_until(self, condition):
        watch = Stopwatch()
        while not condition():
            assert watch.elapsed_s() < 30, self.source.position()
            self.step()

    def assert_equals(self, *ports, databases=(0,)):
        now_ms = time.time() * 1000
        self.run_until(lambda: self.source.position().as_of_ms > now_ms)
        expected = {}
        for port in ports:
            for number in databases:
                run = client(port, db=number).execute_command
                for key in run("KEYS", "*"):
                    values = run("MGET", key) if len(ports) == 1 else [cluster_get(ports, key)]
                    value = values[0] if values[0] is not None and len(values[0]) < 100 else None
                    expected[number, key] = value, max(run("PEXPIRETIME", key), 0) if len(ports) == 1 else 0
        assert self.data == expected


def client(port, **options):
    return raw_client(host="127.0.0.1", port=port, **options)


def cluster_get(ports, key):
    for port in ports:
        try:
            return client(port).pipeline(transaction=False).execute_command("ASKING").get(key).execute()[1]
        except redis.ResponseError:
            continue
    raise AssertionError(key)


def url_of(port):
    return f"redis://127.0.0.1:{port}"


@contextmanager
def following(url):
    with closing(PsyncSource(source_options(url))) as source:
        yield Mirror(source)


@contextmanager
def replicated(program, *replica_lines):
    with (
        source_server(program, AT_ONCE) as master,
        source_server(program, AT_ONCE, f"replicaof 127.0.0.1 {master}", *replica_lines) as replica,
    ):
        until("the replica is ready", lambda: b"link_status:up" in client(replica).info("replication"))
        client(master).set("first", 1)
        until("the replica gets the stream", lambda: client(replica).exists("first"))
        yield master, replica


def shut_down(port):
    with pytest.raises(redis.ConnectionError):
        client(port, retry=None).execute_command("SHUTDOWN", "NOW")


def lift(port):
    with closing(SourceServers(source_options(url_of(port)))) as servers:
        return redis_block.lift(servers)


@PROGRAMS
@pytest.mark.parametrize("diskless", ["yes", "no"])
def test_every_kind_of_change_is_reported(program, diskless):
    with source_server(program, AT_ONCE, f"repl-diskless-sync {diskless}") as port:
        run = client(port).execute_command
        fill(client(port), field_ttls=program == VALKEY)
        fill_large(client(port, db=1), program == VALKEY)
        with following(url_of(port)) as mirror:
            mirror.assert_equals(port, databases=range(6))
            fill(client(port, db=2), field_ttls=program == VALKEY)
            for command in [
                ("EVAL", "redis.call('SET', 'a', 1) redis.call('SET', 'b', 2, 'EX', 999)", 0),
                ("RENAME", "a", "c"),
                ("MOVE", "b", 3),
                ("COPY", "c", "d", "DB", 3),
                ("SORT", "list3", "STORE", "sorted"),
                ("SWAPDB", 1, 4),
                ("FUNCTION", "LOAD", LIBRARY),
                ("FLUSHDB",),
                ("FLUSHALL",),
            ]:
                run(*command)
                mirror.assert_equals(port, databases=range(6))
            assert mirror.source.libraries() == {b"l": LIBRARY.encode()}
            assert mirror.loads == 1


def test_lost_link_continues_from_the_backlog_or_else_loads_again():
    with source_server(REDIS, AT_ONCE) as port, following(url_of(port)) as mirror:
        run = client(port).execute_command
        for loads, interruption in [(1, ["PING"]), (2, ["CONFIG", "SET", "repl-backlog-size", 16384])]:
            mirror.assert_equals(port)
            run(*interruption)
            with client(port).pipeline() as pipe:  # The link cannot return in the middle of a transaction.
                pipe.client_kill_filter(_type="replica").flushall()
                for number in range(200):
                    pipe.set(f"{loads}:{number}", "x" * 1000)
                pipe.execute()
            mirror.assert_equals(port)
            assert mirror.loads == loads


def test_json_commands_in_the_stream_change_the_copy():
    with source_server(REDIS, AT_ONCE, "enable-debug-command yes") as port, following(url_of(port)) as mirror:
        mirror.assert_equals(port)
        for command in [
            'json.mset a $ {"n":1} b . [1]',
            "JSON.NUMINCRBY a $.n 2",
            "JSON.DEL b $[0]",
            "SET end 1",
        ]:
            client(port).execute_command("DEBUG", "REPLICATE", *command.split())  # As the module does.
        mirror.run_until(lambda: (0, b"end") in mirror.data)
        assert mirror.data.keys() == {(0, b"a"), (0, b"b"), (0, b"end")}
        assert [text_of(mirror.source.find(0, key).cell[0]) for key in (b"a", b"b")] == [b'{"n":3}', b"[]"]


def test_keys_that_module_commands_have_changed_get_the_value_of_the_source_at_the_end():
    with source_server(REDIS, AT_ONCE, "enable-debug-command yes") as port, following(url_of(port)) as mirror:
        mirror.assert_equals(port)
        server = client(port)
        server.mset({"document": "its own", "filter": "result"})  # These stand in for the modules' values.
        for command in ("DEL document filter", "JSON.SET document $ [1]", "JSON.SET document $[0] 2"):
            server.execute_command("DEBUG", "REPLICATE", *command.split())
        server.execute_command("DEBUG", "REPLICATE", "BF.MADD", "filter", "a")
        server.set("end", 1)
        mirror.run_until(lambda: (0, b"end") in mirror.data)
        mirror.source.mark_end()
        mirror.run_until(mirror.source.confirm_end)
        assert [mirror.source.find(0, key).cell[0] for key in (b"document", b"filter")] == [
            b"its own",
            b"result",
        ]


def test_import_does_not_satisfy_wait():
    with source_server(REDIS, AT_ONCE) as port, following(url_of(port)) as mirror:
        mirror.assert_equals(port)
        assert client(port).pipeline(transaction=False).set("a", 1).wait(1, 1200).execute()[1] == 0


@pytest.mark.parametrize("lines", [['rename-command PSYNC ""'], ["user default on nopass ~* +@all -psync"]])
def test_forbidden_psync_is_a_distinct_error(lines):
    with source_server(REDIS, *lines) as port, pytest.raises(PsyncForbiddenError, match="rejects PSYNC"):
        PsyncSource(source_options(url_of(port)))


def test_acl_user_follows_through_a_unix_socket(tmp_path_factory):
    path = tmp_path_factory.mktemp("s") / "s"
    user = "user mover on >secret +psync +replconf +info +ping +cluster|nodes"
    with source_server(REDIS, AT_ONCE, f"unixsocket {path}", user) as port:
        client(port).set("a", 1)
        with following(f"unix://mover:secret@{path}") as mirror:
            mirror.assert_equals(port)


def test_end_tolerates_expiry_but_not_writes():
    with source_server(REDIS, AT_ONCE) as port, following(url_of(port)) as mirror:
        server = client(port)
        mirror.assert_equals(port)
        server.set("brief", 1, px=200)
        mirror.source.mark_end()
        until("the key expires", lambda: not server.exists("brief"))
        server.publish("channel", "message")
        mirror.run_until(mirror.source.confirm_end)
        mirror.assert_equals(port)
        server.set("late", 1)
        with pytest.raises(WritesNotBlockedError, match="still writing"):
            mirror.run_until(mirror.source.confirm_end)


@PROGRAMS
def test_block_survives_a_failover_and_lifting_restores_the_settings(program):
    settings = ["min-replicas-to-write 3", "min-replicas-max-lag 0"]
    with replicated(program, *settings) as (master, replica), following(url_of(replica)) as mirror:
        mirror.assert_equals(master)
        mirror.source.block_writes()
        mirror.source.block_writes()
        client(replica).execute_command("REPLICAOF", "NO", "ONE")
        until("the master is alone", lambda: b"connected_slaves:0" in client(master).info("replication"))
        for port in (master, replica):
            with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
                client(port).eval("return redis.call('SET', 'a', 1)", 0)
            assert lift(port) == [("127.0.0.1", port)]
            assert lift(port) == []
            client(port).set("a", 1)
        assert client(replica).config_get("min-replicas-to-write")[1] == b"3"
        assert client(replica).config_get("min-replicas-max-lag")[1] == b"0"


def test_interrupted_block_is_completed_and_a_lost_block_fails_the_end():
    with source_server(REDIS, AT_ONCE, "min-replicas-max-lag 0") as port, following(url_of(port)) as mirror:
        mirror.assert_equals(port)
        client(port).config_set("min-replicas-to-write", redis_block.BLOCKING + redis_block.HAD_NO_LAG)
        mirror.source.block_writes()
        with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
            client(port).set("a", 1)
        mirror.source.mark_end()
        mirror.run_until(mirror.source.confirm_end)
        lift(port)
        with pytest.raises(WritesNotBlockedError, match="lost its write block"):
            mirror.run_until(mirror.source.confirm_end)


def test_source_that_comes_back_without_its_keys_deletes_nothing():
    with source_server(REDIS, AT_ONCE) as port, source_server(REDIS, AT_ONCE) as empty:
        client(port).mset({"a": 1, "b": 2, "c": 3})
        client(empty).set("new", 1)
        with following(url_of(port)) as mirror:
            mirror.assert_equals(port)
            client(port).execute_command("REPLICAOF", "127.0.0.1", empty)
            with pytest.raises(SourceLostKeysError):
                mirror.run_until(lambda: (0, b"a") not in mirror.data)


def test_block_that_one_node_forbids_is_undone():
    with replicated(REDIS) as (master, replica), following(url_of(master)) as mirror:
        client(master).execute_command("ACL", "SETUSER", "default", "-config|set")
        with pytest.raises(WritesNotBlockedError, match=f"cannot block writes on 127.0.0.1:{master}"):
            mirror.source.block_writes()
        assert client(replica).config_get("min-replicas-to-write")[1] == b"0"


@pytest.mark.parametrize(
    ("version", "scripts", "refusal"),
    [
        ("7.0.0", "pass the block", "lets scripts write"),
        ("6.2.6", "are denied", "may let scripts write"),
        ("6.2.7", "are denied", ""),
        ("6.2.6", "are blocked", ""),
    ],
)
def test_block_must_be_known_to_stop_scripts(monkeypatch, version, scripts, refusal):
    info = BulkConnection.info
    monkeypatch.setattr(BulkConnection, "info", lambda *args: info(*args) | {"redis_version": version})
    if scripts == "pass the block":
        monkeypatch.setattr(redis_block, "PROBE_SCRIPT", b"return false")  # What Redis 6.2.6 replies.
    lines = ["user default on nopass ~* +@all -eval"] * (scripts == "are denied")
    with (
        source_server(REDIS, *lines) as port,
        closing(SourceServers(source_options(url_of(port)))) as servers,
    ):
        with pytest.raises(WritesNotBlockedError, match=refusal) if refusal else ExitStack():
            redis_block.block(servers)
        assert (bool(lift(port)), client(port).dbsize()) == (not refusal, 0)


def test_sentinel_promotes_the_real_replica_and_the_import_continues():
    with ExitStack() as stack:
        master, replica = stack.enter_context(replicated(REDIS))
        stack.enter_context(following(url_of(master))).assert_equals(master)  # Sentinel sees this one.
        lines = [f"sentinel monitor main 127.0.0.1 {master} 1", "sentinel down-after-milliseconds main 1000"]
        lines += ["sentinel failover-timeout main 5000"]  # A failed attempt is repeated after twice as long.
        sentinel = stack.enter_context(source_server(REDIS, *lines, sentinel=True))
        mirror = stack.enter_context(following(url_of(sentinel)))
        mirror.assert_equals(master)
        ask = client(sentinel).execute_command
        until("Sentinel knows both replicas", lambda: len(ask("SENTINEL", "REPLICAS", "main")) == 2)
        shut_down(master)
        mirror.run_until(lambda: int(ask("SENTINEL", "MASTER", "main")[5]) == replica)
        client(replica).set("after", 1)
        mirror.assert_equals(replica)


@PROGRAMS
def test_keys_survive_the_move_of_their_slot(program):
    with source_cluster(program) as ports:
        nodes = [client(port).execute_command for port in ports]
        ids = [run("CLUSTER", "MYID") for run in nodes]
        for run in nodes:
            run("CONFIG", "SET", *AT_ONCE.split())
        slot = key_slot(b"b")
        nodes[0]("MSET", "{b}1", 1, "{b}2", 2)
        nodes[2]("MSET", "a", 3, "{a}deleted", 4)
        with following(url_of(ports[1])) as mirror:
            mirror.assert_equals(*ports)
            nodes[1]("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[0])
            nodes[0]("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[1])
            nodes[0]("MIGRATE", "127.0.0.1", ports[1], "{b}1", 0, 5000)
            moved_ms = time.time() * 1000
            mirror.run_until(lambda: len(mirror.data) < 4 or mirror.source.position().as_of_ms > moved_ms)
            assert len(mirror.data) == 4
            nodes[2]("DEL", "{a}deleted")
            mirror.source.block_writes()
            mirror.source.mark_end()
            mirror.run_until(mirror.source.confirm_end)
            assert len(mirror.data) == 3
            lift(ports[0])
            nodes[0]("MIGRATE", "127.0.0.1", ports[1], "{b}2", 0, 5000)
            for index in (1, 0, 2):
                nodes[index]("CLUSTER", "SETSLOT", slot, "NODE", ids[1])
            nodes[1]("SET", "{b}1", 4)
            mirror.assert_equals(*ports)
            assert mirror.loads == 1


@pytest.mark.soak
def test_cluster_failover_continues_without_a_load():
    with source_cluster(REDIS) as ports, source_server(REDIS, "cluster-enabled yes") as port:
        nodes, replica = [client(each).execute_command for each in ports], client(port).execute_command
        for run in nodes:
            run("CONFIG", "SET", *AT_ONCE.split())
        replica("CLUSTER", "MEET", "127.0.0.1", ports[0], nodes[0]("CONFIG", "GET", "cluster-port")[1])
        master_id = nodes[0]("CLUSTER", "MYID")
        until("the replica knows its master", lambda: master_id in replica("CLUSTER", "NODES"))
        replica("CLUSTER", "REPLICATE", master_id)
        until("the replica is known", lambda: all(b"slave" in run("CLUSTER", "NODES") for run in nodes))
        until("the replica is ready", lambda: b"link_status:up" in replica("INFO"))
        with following(url_of(ports[0])) as mirror:
            nodes[0]("SET", "{b}1", 1)
            mirror.assert_equals(*ports)
            until("the replica has the key", lambda: replica("DBSIZE"))
            shut_down(ports[0])
            replica("CLUSTER", "FAILOVER", "TAKEOVER")
            replica("SET", "{b}2", 2)
            mirror.assert_equals(port, *ports[1:])
            assert mirror.loads == 1
