"""Bad input and a broken environment, on real processes: each gives one clear error and loses no acknowledged
write.
"""

import itertools
import os
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.cli_output import run_in_process
from tests.support.real_nodes import NodeProcess, Nodes, RespConnection, running_cluster, running_node
from tests.support.waiting import until

from comity.cli.main import main

DEADLINE_ENVIRONMENT = {"COMITY_BOUNDS_REQUEST_DEADLINE_NS": "1500ms"}
NO_FLUSH_ENVIRONMENT = {"COMITY_BOUNDS_FLUSH_INTERVAL_NS": "3600s"}
"""With this, the write-ahead log has the only copy of each write."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("bad"), engine="memory") as single:
        single.environment = {
            "COMITY_BOUNDS_REQUEST_BYTES": "1mb",
            "COMITY_BOUNDS_REQUEST_ARGUMENTS": "1000",
        }
        yield single.start().ready()


# -- client input


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*1\r\n+PING\r\n", "ERR Protocol error: expected '$', got '+'"),
        (b"*x\r\n", "ERR Protocol error: invalid multibulk length"),
        (b"*1\r\n$x\r\n", "ERR Protocol error: invalid bulk length"),
        (b"*1\r\n$-5\r\n", "ERR Protocol error: invalid bulk length"),
        (b'SET "a\r\n', "ERR Protocol error: unbalanced quotes in request"),
        (b"*2\r\n$3\r\nGET\r\n$99999999999\r\n", "ERR Protocol error: invalid bulk length"),
        (b"*3000000000\r\n", "ERR Protocol error: invalid multibulk length"),
    ],
)
def test_malformed_or_oversized_request_gets_error_and_closes_connection(
    node: NodeProcess, data: bytes, error: str
) -> None:
    connection = node.connect()
    assert connection("PING") == b"PONG" or connection("PING") == "PONG"
    assert connection.raw(data) == error
    assert connection.reply() == b""
    assert node.call("PING") in {b"PONG", "PONG"}


@pytest.mark.parametrize(
    ("words", "error"),
    [(("GET", b"k" * 8_000_000), "proto-max-bulk-len"), (("DEL", *["k"] * 1000), "more than 1000 arguments")],
    ids=["value", "arguments"],
)
def test_request_over_a_limit_gets_error_and_connection_stays_open(node, words, error) -> None:
    connection = node.connect()
    assert error in connection(*words)
    assert connection("ECHO", "open") == b"open"


def test_client_that_keeps_sending_after_protocol_error_can_read_the_error(node: NodeProcess) -> None:
    connection = node.connect()
    request = b"*2\r\n$3\r\nGET\r\n$600000000\r\n" + bytes(20 << 20)
    assert connection.raw(request) == "ERR Protocol error: invalid bulk length"
    assert connection.reply() == b""


def test_requests_before_malformed_one_are_executed(node: NodeProcess) -> None:
    connection = node.connect()
    assert connection.raw(b"SET before 1\r\n*1\r\n+X\r\n") in {b"OK", "OK"}
    assert "Protocol error" in connection.reply()
    assert node.call("GET", "before") == b"1"


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (("NOSUCH", "a"), "ERR unknown command 'NOSUCH', with args beginning with: "),
        (("GET",), "ERR wrong number of arguments for 'get' command"),
        (("GET", "a", "b"), "ERR wrong number of arguments for 'get' command"),
        (("CLIENT", "NOSUCH"), "ERR unknown subcommand 'NOSUCH'. Try CLIENT HELP."),
        (("SET", "a", "1", "NOSUCH"), "ERR syntax error"),
        (("SET", "a", "1", "EX", "0"), "ERR invalid expire time in 'set' command"),
        (("EXPIRE", "a", "x"), "ERR value is not an integer or out of range"),
        (("SELECT", "16"), "ERR DB index is out of range"),
        (("EXEC",), "ERR EXEC without MULTI"),
        (("HELLO", "4"), "NOPROTO unsupported protocol version"),
        (("COMITY.CONSISTENCY", "x"), "ERR unknown consistency level; use one of "),
        (("CLIENT", "ONCE", "c", "0", "SET", "a", "1"), "ERR sequence is not an integer or out of range"),
        (("CLIENT", "ONCE", "c", "7", "EVAL", "return 1", "0"), "ERR 'eval' cannot be used with CLIENT ONCE"),
        (("CONFIG", "SET", "port", "1"), "ERR Unknown option or number of arguments for CONFIG SET - 'port'"),
    ],
)
def test_invalid_command_gets_error_and_connection_stays_open(
    node: NodeProcess, words: tuple[str, ...], error: str
) -> None:
    connection = node.connect()
    answer = connection(*words)
    assert isinstance(answer, str)
    assert answer.startswith(error)
    assert connection("PING") in {b"PONG", "PONG"}


def test_incr_on_text_is_rejected_and_keeps_value(node: NodeProcess) -> None:
    node.call("SET", "text", "x")
    assert node.call("INCR", "text") == "ERR value is not an integer or out of range"
    assert node.call("GET", "text") == b"x"


def test_transaction_with_unknown_command_is_discarded(node: NodeProcess) -> None:
    connection = node.connect()
    connection("MULTI")
    connection("SET", "none", "1")
    assert connection("NOSUCH").startswith("ERR unknown command")
    assert connection("EXEC") == "EXECABORT Transaction discarded because of previous errors."
    assert connection("GET", "none") is None


# -- startup


def assert_start_fails(node: NodeProcess, code: int, *texts: str) -> str:
    """Start the node, assert that it exits with `code` and one error line containing `texts`, and return that
    line.
    """
    return assert_one_error(*node.start().wait_exit(), code, texts)


def assert_fails_early(node: NodeProcess, code: int, *texts: str) -> None:
    """Like `assert_start_fails`, in this process, for a start that opens neither storage nor a port."""
    done = run_in_process("serve", *(f"--{name}={value}" for name, value in node.flags.items()))
    assert_one_error(done.returncode, done.stdout + done.stderr, code, texts)


def assert_one_error(found: int, output: str, code: int, texts: tuple[str, ...]) -> str:
    assert found == code, output
    errors = [line for line in output.splitlines() if line.startswith("comity: ")]
    assert len(errors) == 1, output
    assert "Traceback" not in output
    for text in texts:
        assert text in errors[0]
    return errors[0]


def assert_rejected_in_process(
    capsys: pytest.CaptureFixture[str], words: list[str], texts: tuple[str, ...]
) -> None:
    """Run `comity serve` in this process and assert that it exits with code 2 and one line containing
    `texts`.
    """
    with pytest.raises(SystemExit) as ended:
        main(["serve", *words])
    assert ended.value.code == 2
    output = capsys.readouterr().err
    assert output.startswith("comity: ")
    assert output.count("\n") == 1
    for text in texts:
        assert text in output


def test_directory_that_is_in_use_or_has_a_foreign_or_corrupt_identity_is_rejected(tmp_path: Path) -> None:
    with running_node(tmp_path) as node, running_node(tmp_path) as second:
        node.start().ready()
        assert_fails_early(
            second, 1, str(node.data), f"in use by process {node.process.pid}", "stop that process"
        )
        assert node.call("SET", "a", "1") == b"OK"
        assert node.stop() == 0
        members = f"1=127.0.0.1:{node.peer},2=127.0.0.1:{node.peer + 1}"
        with running_node(tmp_path, node=2, data=node.data, members=members) as other:
            assert_fails_early(
                other, 1, str(node.data), "belongs to node 1 of cluster 'comity'", "not to node 2"
            )
        node.flags["cluster"] = "elsewhere"
        assert_fails_early(node, 1, "not to node 1 of cluster 'elsewhere'", "correct --node and --cluster")
        del node.flags["cluster"]
        (node.data / "identity.json").write_text("{")
        assert_fails_early(node, 1, "identity.json", "is not a valid node identity file", "restore")


def test_unusable_data_path_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "thesis.tex").write_text("x")
    (tmp_path / "file").write_text("x")
    with running_node(tmp_path, data=tmp_path / "home") as node:
        assert_fails_early(node, 1, "is not a comity data directory", "thesis.tex")
        assert os.listdir(tmp_path / "home") == ["thesis.tex"]
    with running_node(tmp_path, data=tmp_path / "file") as node:
        assert_fails_early(node, 1, "is not a directory", "--data")
    with running_node(tmp_path, data="/proc/nowhere") as node:
        assert_fails_early(node, 1, "/proc/nowhere cannot be created", "--data")


def test_unwritable_directory_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "theirs"
    directory.mkdir(mode=0o500)
    if os.geteuid() == 0:  # Root can write anywhere, so fake the permission check.
        monkeypatch.setattr(os, "access", lambda path, mode: False)
    with pytest.raises(SystemExit) as ended:
        main(["serve", "--data", str(directory)])
    output = capsys.readouterr().err
    assert ended.value.code == 1
    assert output.startswith(f"comity: data directory {directory} cannot be written by this user (uid ")
    assert "change its owner" in output
    assert os.listdir(directory) == []


@pytest.mark.parametrize("name", ["redis", "peer", "admin"])
def test_port_in_use_is_reported_with_its_flag(tmp_path: Path, name: str) -> None:
    with socket.socket() as holder, running_node(tmp_path, engine="memory") as node:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        node.flags[name] = f"127.0.0.1:{port}"
        assert_start_fails(node, 1, "cannot listen on the", f"port 127.0.0.1:{port}", f"--{name}")


def test_unreadable_config_file_is_rejected(tmp_path: Path) -> None:
    with running_node(tmp_path, config=tmp_path / "none.toml") as node:
        assert_fails_early(node, 2, "none.toml cannot be read: No such file")
    broken = tmp_path / "broken.toml"
    broken.write_text("redis = \n")
    with running_node(tmp_path, config=broken) as node:
        assert_fails_early(node, 2, "broken.toml is not valid TOML", "line 1")


@pytest.mark.parametrize(
    ("text", "errors"),
    [
        ('enginee = "memory"', ("settings.toml", "'enginee'", "did you mean 'engine'")),
        ("[bounds]\nrequest_deadline = 1", ("bounds.request_deadline", "'request_deadline_ns'")),
        ('[bounds]\nrequest_bytes = "much"', ("bounds.request_bytes", "a size", "64mb")),
        ("[bounds]\nconnections = 0", ("bounds.connections is 0", "1 or more")),
        ('log_level = "loud"', ("log_level is 'loud'", "debug, info, warning or error")),
        ('engine = "paper"', ("engine is 'paper'", "rocksdb, memory")),
        ('stop_timeout_s = "soon"', ("stop_timeout_s", "settings.toml")),
        ("[raft]\nelection = 5", ("raft.election", "did you mean 'election_ns'")),
        ('[raft]\nelection_ns = "1ms"', ("raft", "election_ns", "must be at least 2 times heartbeat_ns")),
        ('[raft]\npre_vote = "perhaps"', ("raft", "pre_vote")),
    ],
)
def test_invalid_setting_is_rejected_before_directory_is_created(
    tmp_path: Path, text: str, errors: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(text + "\n")
    assert_rejected_in_process(capsys, ["--config", str(file), "--data", str(tmp_path / "none")], errors)
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize(
    ("flags", "errors"),
    [
        ({"redis": "nowhere"}, ("redis", "'nowhere' is not host:port")),
        ({"members": "1:127.0.0.1"}, ("members", "NODE=PEER_HOST:PORT/REDIS_HOST:PORT")),
        ({"members": "2=127.0.0.1:1/127.0.0.1:2"}, ("node 1 is not among the members",)),
        ({"node": 0}, ("node is 0", "start at 1")),
        ({"keyspaces": "a:b"}, ("keyspace name 'a:b'",)),
    ],
)
def test_invalid_flag_is_rejected_before_directory_is_created(
    tmp_path: Path, flags: dict[str, Any], errors: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    words = [word for name, value in flags.items() for word in (f"--{name}", str(value))]
    assert_rejected_in_process(capsys, ["--data", str(tmp_path / "none"), *words], errors)
    assert not (tmp_path / "none").exists()


def test_gateway_without_members_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert_rejected_in_process(
        capsys, ["--data", str(tmp_path / "none"), "--gateway"], ("requires a cluster", "--members")
    )
    assert not (tmp_path / "none").exists()


# -- the disk


def digest_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in sorted((directory / "wal").iterdir())}


def test_corrupt_wal_is_reported_with_file_and_offset_and_left_unchanged(tmp_path: Path) -> None:
    with running_node(tmp_path) as node:
        node.environment = NO_FLUSH_ENVIRONMENT
        node.start().ready()
        for number in range(20):
            assert node.call("SET", f"key{number}", "value" * 20) in {b"OK", "OK"}
        node.kill()
        segment = max((node.data / "wal").iterdir())
        whole = segment.read_bytes()
        offset = whole.index(b"key3") + 20
        segment.write_bytes(whole[:offset] + bytes([whole[offset] ^ 1]) + whole[offset + 1 :])
        before = digest_of(node.data)
        output = assert_start_fails(
            node, 1, str(segment), "is corrupt at byte ", "nothing was changed", "backup"
        )
        named = int(output.partition("at byte ")[2].partition(":")[0])
        assert offset - 2000 < named <= offset
        assert digest_of(node.data) == before
        segment.write_bytes(whole)
        node.start().ready()
        assert node.call("MGET", *(f"key{number}" for number in range(20))) == [b"value" * 20] * 20


@pytest.mark.parametrize("rest", ["missing", "zeros"])
def test_torn_wal_tail_is_truncated_and_node_starts(tmp_path: Path, rest: str) -> None:
    with running_node(tmp_path) as node:
        node.environment = NO_FLUSH_ENVIRONMENT
        node.start().ready()
        for number in range(5):
            assert node.call("SET", f"key{number}", "v") in {b"OK", "OK"}
        durable_before = (node.data / "written").read_bytes()
        assert node.call("SET", "torn", b"x" * 30_000) == b"OK"
        node.kill()
        segment = max((node.data / "wal").iterdir())
        whole = segment.read_bytes()
        # Simulate a power failure during the last frame: its later blocks are missing, and it was never
        # reported as durable.
        (node.data / "written").write_bytes(durable_before)
        cut = (whole.index(b"x" * 30_000) + 15_000) // 4096 * 4096
        segment.write_bytes(whole[:cut] + (bytes(len(whole) - cut) if rest == "zeros" else b""))
        node.start().ready()
        assert "torn end of the log cut" in node.output()
        assert node.call("MGET", *(f"key{number}" for number in range(5))) == [b"v"] * 5
        assert node.call("GET", "torn") is None


# -- the cluster


def strand_a_write(nodes: Nodes) -> NodeProcess | None:
    """Kill the followers while the leader has a write that they have not stored, and return the leader.

    If the leader steps down before the write arrives, leave the cluster whole and return None.
    """
    nodes.settle()
    leader = nodes.leader()
    until("a write", lambda: leader.call("SET", "kept", "1") == b"OK")
    assert read_with_quorum(leader, "exposed") == [None]
    followers = [node.process for node in nodes.all if node is not leader]
    for follower in followers:
        follower.pause()
        os.waitpid(follower.pid, os.WUNTRACED)
    reply = leader.call("SET", "exposed", "1")
    assert str(reply).startswith(("INDETERMINATE", "CLUSTERDOWN")), reply
    is_stranded = reply.startswith("INDETERMINATE")
    for follower in followers:
        (follower.kill if is_stranded else follower.resume)()
    return leader if is_stranded else None


def read_with_quorum(node: NodeProcess, *keys: str) -> list[bytes | None]:
    """Return the first reply to MGET that is not CLUSTERDOWN."""

    def read() -> Any:
        reply = node.call("MGET", *keys)
        return None if str(reply).startswith("CLUSTERDOWN") else reply

    return until("a read", read)


def test_commands_time_out_without_quorum_and_no_data_is_lost(
    tmp_path: Path,
) -> None:
    nodes = Nodes(tmp_path, 3)
    try:
        for node in nodes.all:
            node.environment = DEADLINE_ENVIRONMENT
            node.start()
        leader = until("a write reaches a leader without followers", lambda: strand_a_write(nodes))
        attempts = itertools.count()

        def rejected_write() -> Any:
            """Try a write and return its key if it definitely failed. Earlier attempts may be indeterminate
            and apply later.
            """
            key = f"attempt{next(attempts)}"
            return key if leader.call("SET", key, "1").startswith("CLUSTERDOWN no quorum") else None

        refused = until("CLUSTERDOWN", rejected_write)
        read = leader.call("GET", "kept")
        assert read.startswith("CLUSTERDOWN"), read
        connection = leader.connect()
        connection("COMITY.CONSISTENCY", "eventual")
        assert connection("GET", "kept") == b"1"
        for node in nodes.all:
            if node is not leader:
                node.start()
        for node in nodes.all:
            node.ready()
        assert read_with_quorum(leader, "kept", refused) == [b"1", None]
    finally:
        for node in nodes.all:
            node.kill()


def test_peer_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, 1, engine="memory") as nodes,
        running_node(tmp_path, node=2, engine="memory") as foreign_node,
    ):
        home = nodes.all[0]
        foreign_node.flags["cluster"] = "elsewhere"
        foreign_node.flags["members"] = f"1=127.0.0.1:{home.peer},2=127.0.0.1:{foreign_node.peer}"
        foreign_node.start()
        until(
            "the refusal is logged",
            lambda: "this is cluster 'comity', not 'elsewhere'" in home.output(),
        )
        assert home.call("SET", "a", "1") in {b"OK", "OK"}


def test_idle_node_exits_when_its_data_directory_is_deleted(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1) as nodes:
        (node,) = nodes.all
        shutil.rmtree(node.data.rename(tmp_path / "deleted"))
        code, output = node.wait_exit()
        assert (code, "was deleted, moved or replaced" in output, "Traceback" in output) == (1, True, False)


def test_member_returning_with_empty_directory_is_rejected_with_reason(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as nodes:
        wiped = nodes.follower()
        others = [node for node in nodes.all if node is not wiped]
        assert others[0].call("SET", "a", "1") in {b"OK", "OK"}
        wiped.kill()
        shutil.rmtree(wiped.data)
        wiped.start()

        def rejection_reason() -> str:
            status = wiped.status()
            return status["health"] if status is not None and "rejected this node" in status["health"] else ""

        reason = until("the node reports why it is unhealthy", rejection_reason)
        assert f"node {wiped.number} is back with an empty data directory" in reason
        assert "comity rebuild" in reason
        for node in others:
            assert node.call("GET", "a") == b"1"
            assert node.call("SET", "a", "1") in {b"OK", "OK"}
        # The wiped node does not count toward a quorum, so losing another node leaves no majority.
        others[0].kill()
        assert str(others[1].call("SET", "a", "2")).startswith(("CLUSTERDOWN", "INDETERMINATE"))


def test_garbage_on_peer_port_closes_connection(node: NodeProcess) -> None:
    with socket.create_connection(("127.0.0.1", node.peer), 10) as link:
        link.sendall(b"GET / HTTP/1.1\r\n\r\n" + b"\xff" * 100)
        until("the link is closed", lambda: _closed(link))
    assert node.call("PING") in {b"PONG", "PONG"}


def _closed(link: socket.socket) -> bool:
    try:
        return link.recv(4096) == b""
    except ConnectionResetError:
        return True


def test_client_beyond_connection_limit_is_rejected(tmp_path: Path) -> None:
    with running_node(tmp_path, engine="memory") as node:
        node.environment = {"COMITY_BOUNDS_CONNECTIONS": "2"}
        node.start().ready()
        kept = [RespConnection(node.port), RespConnection(node.port)]
        for connection in kept:
            assert connection("PING") in {b"PONG", "PONG"}
        assert node.connect().reply() == "ERR max number of clients reached"
        kept[0].close()
        until("a place is free", lambda: node.call("PING") == b"PONG", retry_on=(ConnectionError,))
