"""`comity up`, and the status, health and metrics of the cluster that it starts."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.support.cli_output import run_in_process
from tests.support.local_cluster import COMITY, free_base
from tests.support.real_nodes import TIMEOUT_S, NodeProcess, RespConnection
from tests.support.waiting import until

from comity.ops import cluster_lookup
from comity.ops.stopwatch import Stopwatch


class Up:
    """A `comity up` process, with three nodes by default."""

    def __init__(self, data: Path, *flags: str, base: int = 0) -> None:
        self.base = base or free_base()
        self.data = data
        previous_handler = signal.signal(
            signal.SIGHUP, signal.SIG_DFL
        )  # The test runner may be ignoring SIGHUP.
        self.process = subprocess.Popen(
            [*COMITY, "up", "--base-port", str(self.base), "--data", str(data), *flags],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        signal.signal(signal.SIGHUP, previous_handler)

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.base}"

    @property
    def greeting(self) -> str:
        """The text that `comity up` prints on stderr before the ready line."""
        return (
            f"comity up: connect with: comity cli --url 127.0.0.1:{self.base}, "
            f"or redis-cli -h 127.0.0.1 -p {self.base}\n"
            f"comity up: dashboard: http://127.0.0.1:{self.base + 200}\n"
            f"comity up: for other comity commands: export COMITY_URL={self.url}\n"
        )

    def ready_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def node_process(self, node: int) -> int:
        """Return a node's process ID, read from its lock file."""
        return int((self.data / f"node-{node}" / "lock").read_text())

    def answering(self) -> list[int]:
        found = []
        for node in range(3):
            with suppress(OSError):
                socket.create_connection(("127.0.0.1", self.base + node), 1).close()
                found.append(node + 1)
        return found

    def wait_for_stderr(self, text: str) -> str:
        """Read stderr up to the next line that contains `text`, and return that line."""
        assert self.process.stderr is not None
        watchdog = threading.Timer(TIMEOUT_S, self.process.kill)
        watchdog.start()
        line = next((line for line in self.process.stderr if text in line), "")
        watchdog.cancel()
        assert line, f"comity up never printed {text!r}"
        return line

    def end(self, number: int) -> tuple[int, str, str]:
        self.process.send_signal(number)
        out, err = self.process.communicate(timeout=TIMEOUT_S)
        return self.process.returncode, out, err


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Up]:
    started = Up(tmp_path / "data")
    try:
        yield started
    finally:
        started.process.kill()
        started.process.communicate()
        until("no node outlives comity up", lambda: not started.answering())


def http(address: str, path: str) -> tuple[int, str]:
    with urllib.request.urlopen(f"http://{address}{path}", timeout=TIMEOUT_S) as answer:
        return answer.status, answer.read().decode()


def status(cluster: Up, *flags: str) -> tuple[int, str]:
    done = run_in_process("status", "--url", f"redis://127.0.0.1:{cluster.base + 1}", *flags)
    return done.returncode, done.stdout


@pytest.mark.smoke
def test_up_starts_cluster_with_status_and_metrics_and_stops_cleanly(cluster: Up) -> None:
    line = cluster.ready_line()
    base = cluster.base
    redis = ",".join(f"127.0.0.1:{base + each}" for each in range(3))
    assert line.startswith(f"ready redis={redis} ")
    client = RespConnection(base + 1)
    assert client("APPEND", "k", "v") == 1  # The consistency probe never sends APPEND, so its count is exact.
    until("two replicas are named", lambda: len(client("SENTINEL", "REPLICAS", "mymaster")) == 2)
    for row in client("SENTINEL", "REPLICAS", "mymaster"):
        replica = RespConnection(int(row[5]))
        assert (replica("ROLE")[0], replica("GET", "k")) == (b"slave", b"v")
        replica.close()
    client.close()

    code, table = status(cluster)
    assert code == 0
    assert len(re.findall(r" leader +\d", table)) == 1
    assert len(re.findall(r" follower +\d", table)) == 2
    code, text = status(cluster, "--json")
    answers: dict[str, Any] = json.loads(text)
    assert code == 0
    assert {answer["node"] for answer in answers.values()} == {1, 2, 3}
    assert len({answer["groups"]["default"]["leader"] for answer in answers.values()}) == 1

    assert http(f"127.0.0.1:{base + 200}", "/health") == (200, "ready\n")
    metrics = http(f"127.0.0.1:{base + 201}", "/metrics")[1]
    figures = dict(line.rsplit(" ", 1) for line in metrics.splitlines() if not line.startswith("#"))
    assert float(figures['comity_commands_total{command="append"}']) == 1
    assert float(figures["comity_journal_frames_total"]) > 0
    assert float(figures["process_resident_memory_bytes"]) > 1 << 20

    code, rest, err = cluster.end(signal.SIGTERM)
    assert (code, rest, err) == (0, "", cluster.greeting)
    assert cluster.answering() == []


def test_killed_node_is_reported_and_restarted_and_sighup_stops_all_nodes(cluster: Up) -> None:
    assert cluster.ready_line().startswith("ready ")
    killed = cluster.node_process(3)
    result = run_in_process("kill", 3, "--data", cluster.data)
    assert result.stdout == f"killed: node 3, process {killed}\n"
    cluster.wait_for_stderr("node 3 exited with code -9")
    client = RespConnection(cluster.base)
    assert client("INCR", "n") == 1
    client.close()
    cluster.wait_for_stderr("node 3 is healthy again")
    assert cluster.node_process(3) != killed
    client = RespConnection(cluster.base + 2)
    assert client("GET", "n") == b"1"
    client.close()
    assert cluster.end(signal.SIGHUP)[0] == 0
    assert cluster.answering() == []


def test_up_skips_removed_member_and_starts_added_member(
    tmp_path: Path,
) -> None:
    data = tmp_path / "data"
    first = Up(data, "--no-probe")
    try:
        assert first.ready_line().startswith("ready ")
        member(first, "remove", "3")
        first.wait_for_stderr("node 3 was removed from the cluster and will not run")
        ports = (first.base + 3, first.base + 103, first.base + 203)
        contacts = ",".join(f"{node}=127.0.0.1:{first.base + 99 + node}" for node in (1, 2))
        fourth = NodeProcess(tmp_path, 4, ports, data=data / "node-4", joining=True, members=contacts).start()
        try:
            member(first, "add", "4", fourth.flags["peer"], fourth.flags["redis"])
            member(first, "promote", "4", "--wait", "60s")
        finally:
            fourth.stop()
        first.end(signal.SIGTERM)
        # Restart without membership flags; node 4 is found by its data directory. The base port shifts by
        # one, so the addresses in the log now belong to other nodes.
        second = Up(data, "--no-probe", base=first.base + 1)
        try:
            line = second.ready_line()
            nodes = [f"127.0.0.1:{second.base + offset}" for offset in (0, 1, 3)]
            assert line.startswith(f"ready redis={','.join(nodes)} ")
            second.wait_for_stderr("node 3 was removed from the cluster")
            code, table = status(second)
            assert code == 0, table
            assert re.findall(r"^ *\d+ +(127\S+)", table, re.MULTILINE) == nodes
            third = Up(data, "--no-probe", base=second.base)
            _, err = third.process.communicate(timeout=TIMEOUT_S)
            assert "are running; starting only the other nodes" in err
            assert "node 3 was removed from the cluster" in err
        finally:
            second.process.kill()
            second.process.communicate()
    finally:
        first.process.kill()
        first.process.communicate()


def member(up: Up, *words: str) -> None:
    done = run_in_process("member", *words, "--url", up.url)
    assert done.returncode == 0, done.stderr


def test_up_reports_members_whose_data_is_missing(tmp_path: Path) -> None:
    data = tmp_path / "data"
    up = Up(data, "--no-probe")
    try:
        for lost in (2, 3):  # Losing the second directory leaves no majority.
            assert up.ready_line().startswith("ready ")
            up.end(signal.SIGTERM)
            shutil.rmtree(data / f"node-{lost}")
            up = Up(data, "--no-probe", base=up.base)
            assert "comity rebuild 2" in up.wait_for_stderr("node 2 is a member but is unreachable")
        up.wait_for_stderr("node 3 is a member but is unreachable")
    finally:
        up.process.kill()
        up.process.communicate()


def test_kill_ignores_stale_pid_in_lock_file(tmp_path: Path) -> None:
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node-1" / "lock").write_text(f"{os.getpid()}\n")
    command = [*COMITY, "kill", "1", "--data", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stdout) == (1, "")
    assert f"no node is running in {tmp_path}/node-1;" in result.stderr


def test_nodes_hold_their_ports_against_another_cluster_until_up_is_killed(
    cluster: Up, tmp_path: Path
) -> None:
    assert cluster.ready_line().startswith("ready ")
    other = run_in_process("up", "--base-port", cluster.base, "--data", tmp_path / "other")
    assert (other.returncode, other.stdout) == (1, "")
    assert f"cannot listen on the Redis port 127.0.0.1:{cluster.base}: Address already in use" in other.stderr
    assert "--base-port" in other.stderr
    cluster.process.kill()
    until("every node gone", lambda: not cluster.answering())


def test_no_restart_leaves_killed_node_down_and_next_start_ignores_nodes_flag(tmp_path: Path) -> None:
    first = Up(tmp_path / "data", "--no-restart", "--nodes", "1")
    try:
        assert first.ready_line().startswith("ready ")
        os.kill(first.node_process(1), signal.SIGKILL)
        _, err = first.process.communicate(timeout=TIMEOUT_S)
        assert first.process.returncode == 1
        assert err == first.greeting + "comity up: node 1 exited with code -9 (SIGKILL)\n"
        second = Up(tmp_path / "data", "--no-probe", "--nodes", "3")
        try:
            assert second.ready_line().startswith(f"ready redis=127.0.0.1:{second.base} ")
            second.wait_for_stderr("ignoring --nodes 3")
        finally:
            second.process.kill()
            second.process.communicate()
    finally:
        first.process.kill()
        first.process.communicate()


def test_up_started_with_signals_ignored_survives_sighup_but_stops_on_sigint(
    tmp_path: Path,
) -> None:
    ignored = "trap '' INT HUP; exec \"$@\""
    flags = ["--nodes", "1", "--base-port", str(free_base()), "--data", str(tmp_path)]
    with subprocess.Popen(["sh", "-c", ignored, "sh", *COMITY, "up", *flags], stdout=subprocess.PIPE) as up:
        assert up.stdout is not None
        assert up.stdout.readline().startswith(b"ready ")
        up.send_signal(signal.SIGHUP)
        time.sleep(0.3)
        assert up.poll() is None
        up.send_signal(signal.SIGINT)
        assert up.wait(TIMEOUT_S) == 0


def test_up_exits_with_reason_when_port_is_in_use(tmp_path: Path) -> None:
    base = free_base()
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 2))
        taken.listen()
        watch = Stopwatch()
        done = run_in_process("up", "--base-port", base, "--data", tmp_path / "data")
    assert done.returncode == 1
    assert done.stdout == ""
    assert f"cannot listen on the Redis port 127.0.0.1:{base + 2}: Address already in use" in done.stderr
    assert watch.elapsed_s() < TIMEOUT_S / 2


def test_memory_engine_warns_of_data_loss(tmp_path: Path) -> None:
    up = Up(tmp_path / "data", "--engine", "memory", "--nodes", "1")
    try:
        assert up.ready_line().startswith("ready ")
        code, _, err = up.end(signal.SIGTERM)
        assert code == 0
        assert "loses all data" in err
    finally:
        up.process.kill()
        up.process.communicate()


def test_configured_keyspaces_are_created_and_listed_in_ready_line(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text('[keyspaces.bulk]\nreplication = "quorum"\n[keyspaces.bulk.options]\nr = 1\nw = 1\n')
    flags = ("--config", str(file), "--keyspace", "carts=gossip:session", "--keyspace", "chat=chain")
    first = Up(tmp_path / "data", *flags)
    try:
        line = first.ready_line()
        assert " keyspaces=bulk=quorum:eventual,carts=gossip:session,chat=chain:linearizable data=" in line
        for node in range(3):
            client = RespConnection(first.base + node)
            for name in ("bulk", "carts", "chat"):
                assert client("SET", f"{name}:{node}", "x") == b"OK"
            client.close()
        assert first.end(signal.SIGINT)[0] == 0
        assert first.answering() == []
    finally:
        first.process.kill()
        first.process.communicate()
    file.write_text("[keyspaces.many]\nreplicas = 4\n")
    flags = ("--config", str(file), "--keyspace", "carts=chain", "--keyspace", "chat=chain")
    second = Up(tmp_path / "data", *flags)
    try:
        assert " keyspaces=carts=gossip:session,chat=chain:linearizable data=" in second.ready_line()
        client = RespConnection(second.base)
        assert client("SET", "carts:1", "x") == b"OK"
        client.close()
        code, table = status(second)
        assert code == 0, table
        assert "configured keyspace 'carts': it is gossip, not chain; nothing was changed" in table
        _, _, err = second.end(signal.SIGINT)
        assert "comity up: keyspace 'carts': it is gossip, not chain; nothing was changed" in err
        assert "comity up: keyspace 'many': cannot place 4 replicas in a cluster of 3 members" in err
        assert "keyspace of the settings failed" in (tmp_path / "data" / "node-2.log").read_text()
    finally:
        second.process.kill()
        second.process.communicate()


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (("--keyspace", "carts"), "keyspace 'carts' is not NAME=REPLICATION"),
        (("--keyspace", "carts=nothing"), "unknown replication mode 'nothing'"),
        (("--keyspace", "carts=gossip:linearizable"), "gossip is not linearizable: "),
        (("--keyspace", "default=chain"), "the keyspace 'default' always exists"),
        (("--keyspace", "carts=gossip", "--keyspace", "carts=chain"), "defines the keyspace 'carts' twice"),
    ],
)
def test_invalid_keyspace_fails_before_any_node_starts(
    tmp_path: Path, flags: tuple[str, ...], error: str
) -> None:
    done = run_in_process("up", "--data", tmp_path / "data", *flags)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("comity up: ")
    assert error in done.stderr
    assert done.stderr.count("\n") == 1
    assert not (tmp_path / "data").exists()


def test_user_add_closes_default_only_on_request_and_keeps_the_probe_working(
    cluster: Up, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster.ready_line().startswith("ready")
    admin_port, admin_url = f"127.0.0.1:{cluster.base + 200}", f"redis://admin:pw@127.0.0.1:{cluster.base}"

    def add(*words: str, url: str = cluster.url) -> tuple[int, str]:
        command = [*COMITY, "user", "add", *words, "--url", url]
        done = subprocess.run(command, input="pw\n", capture_output=True, text=True, check=False)
        return done.returncode, done.stderr

    with redis.Redis(port=cluster.base, single_connection_client=True) as anonymous:
        anonymous.set("secret", 1)
        code, text = add("admin", "~*", "&*", "+@all")
        assert (code, "--close-default" in text, "--keep-default" in text) == (2, True, True)
        for rules in (["+get"], ["+@all", "off"]):
            code, text = add("support", *rules, "--close-default")
            assert (code, "no administrator" in text) == (2, True)
        assert anonymous.acl_users() == ["default"]
        assert add("admin", "~*", "&*", "+@all", "--keep-default")[0] == 0
        rules = ["on", ">pw", "+acl|getuser", "+acl|setuser", "+@connection", b"~\xff"]
        anonymous.execute_command("ACL", "SETUSER", "manager", *rules)
        assert http(admin_port, "/")[0] == 200
        assert add("support", "+comity.cluster", "--close-default")[0] == 0
        with pytest.raises((redis.exceptions.NoPermissionError, redis.ConnectionError)):
            anonymous.get("secret")
    with pytest.raises(urllib.error.HTTPError, match="401"):
        http(admin_port, "/")
    assert add("third", "+get", url=admin_url.replace("admin", "manager"))[0] == 0
    assert run_in_process("user", "remove", "manager", "--url", admin_url).stdout == "removed: manager\n"
    monkeypatch.setattr(cluster_lookup, "DEFAULT_DATA_DIR", cluster.data)
    monkeypatch.setenv("COMITY_PROFILE", str(cluster.data / "profile.json"))
    assert run_in_process("login", admin_url).stderr == ""
    assert "third" in run_in_process("user", "list").stdout

    with redis.Redis.from_url(admin_url) as admin:

        def verdicts() -> list[Any]:
            return json.loads(admin.execute_command("COMITY.CLUSTER"))["nodes"][0]["sight"]["verdicts"]

        def has_verified() -> bool:
            return any(
                each["at_s"] > closed_s and each["holds"] and each["operations"] for each in verdicts()
            )

        closed_s = time.time() + 1
        until("the probe reports with its own user", has_verified)
        assert not [each for each in admin.acl_log() if each["username"] == "comity-probe"]
    password = (cluster.data / "up.probe").read_text()
    probe = redis.Redis(port=cluster.base, username="comity-probe", password=password)
    with probe, pytest.raises(redis.exceptions.NoPermissionError):
        probe.get("secret")
