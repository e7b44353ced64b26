"""Which of several nodes a command uses."""

import io
import json
import threading
from itertools import permutations

import pytest
import redis

from comity.cli import login
from comity.ops import keyspace_status, node_choice, redis_connection, shell
from comity.ops.errors import CommandError
from comity.ops.login import Login
from comity.ops.node_status import NodeStatus
from comity.ops.redis_connection import execute
from comity.ops.transfer.connection import BulkConnection
from comity.ops.transfer.servers import reachable_options

REJECTION = "CLUSTERDOWN this node cannot reach the cluster: nothing was done; use another node"
UNREADY = {"ready": False, "catalogue": {"version": 3}}
STATUSES = {
    "serving": {"ready": True},
    "partial": UNREADY | {"health": "keyspace b has no leader", "availability": {"default": {"reads": True}}},
    "cut-off": UNREADY | {"quorum_lost": "the quorum is lost"},
    "cut-off-leader": {"ready": True, "catalogue": {"version": 3}, "quorum_lost": "the quorum is lost"},
    "behind": UNREADY | {"health": "is catching up"},
    "old-copy": UNREADY
    | {
        "health": "outdated",
        "quorum_lost": "lost",
        "availability": {"default": {"reads": False, "cause": "node"}},
    },
    "empty": {"ready": False, "health": "starting"},
}
FAILURES = {
    "dead": redis.ConnectionError("Connection refused"),
    "timed-out": redis.TimeoutError("Timeout reading from socket"),
    "userless": redis.AuthenticationError("invalid username-password pair"),
}
BAD = sorted({*STATUSES, *FAILURES, "hung"} - {"serving"})


class Nodes:
    """Nodes whose host names are their states."""

    def __init__(self):
        self.forbidden, self.asked, self.writes = set(), [], []
        self.write_error = None
        self.test_has_ended = threading.Event()

    def reply(self, address, name, *_):
        state = address.partition(":")[0]
        self.asked.append((state, name))
        if state == "hung":
            self.test_has_ended.wait()
            raise FAILURES["timed-out"]
        if state in FAILURES:
            raise FAILURES[state]
        if name in self.forbidden:
            raise redis.exceptions.NoPermissionError("no permissions")
        if name == "COMITY.STATUS":
            return json.dumps(STATUSES[state])
        if name in ("PING", "INFO"):
            return state
        if state != "serving":
            raise redis.ResponseError(REJECTION)
        if name == "COMITY.ROUTES":
            return [[[node, 1] for node in (1, 2, 3)], [], []]
        if name == "COMITY.BACKUP":
            return "null"
        self.writes.append(address)
        if self.write_error:
            raise self.write_error
        return "OK"

    def connect(self, address, *_, **__):
        return Connection(self, address)


class Connection:
    """Both a redis-py client and, for the shell, its socket."""

    def __init__(self, nodes, address):
        self.nodes, self.address, self.connection_pool, self.stream = nodes, address, self, io.BytesIO()

    def execute_command(self, *words):
        return self.nodes.reply(self.address, *words)

    def opened(self):
        if failure := FAILURES.get(self.address.partition(":")[0]):
            raise failure
        return self

    def ping(self):
        return self.execute_command("PING")

    def sendall(self, data):
        try:
            line = f"+{self.execute_command(data.split()[2].decode())}"
        except redis.ResponseError as error:
            line = f"-{error}"
        self.stream.__init__(f"{line}\r\n".encode())

    def makefile(self, _):
        return self.stream

    def __enter__(self):
        return self

    def close(self, *_):
        pass

    settimeout = __exit__ = close


@pytest.fixture
def nodes(monkeypatch):
    nodes = Nodes()
    for module in (redis_connection, shell, login):
        monkeypatch.setattr(module, "connect", nodes.connect)
    monkeypatch.setattr(shell, "get_connection", Connection.opened)
    monkeypatch.setattr(shell, "socket_of", lambda connection: connection)
    monkeypatch.setattr("comity.ops.login._current", Login())
    monkeypatch.setattr(node_choice, "_last_choice", {})
    monkeypatch.setattr(node_choice, "HEAD_START_S", 0.01)
    monkeypatch.setattr(node_choice, "PATIENCE_S", 600)
    yield nodes
    nodes.test_has_ended.set()


def url(*states):
    return "redis://" + ",".join(f"{state}:{port}" for port, state in enumerate(states, 1))


def typed(opened, *words):
    return [reply.text.decode() for reply in opened.run([word.encode() for word in words])]


@pytest.mark.parametrize("forbidden", [(), ("COMITY.STATUS", "PING")])
@pytest.mark.parametrize("bad", BAD)
def test_command_runs_once_at_the_node_that_serves(nodes, bad, forbidden):
    nodes.forbidden = set(forbidden)
    for states in permutations((bad, "dead", "serving")):
        nodes.writes.clear()
        assert execute(url(*states), "SET") == "OK"
        assert nodes.writes == [f"serving:{states.index('serving') + 1}"]


@pytest.mark.parametrize("bad", BAD)
def test_shell_login_and_import_use_the_node_that_serves(nodes, monkeypatch, bad):
    def call(connection, name):
        return nodes.reply(connection._connection.host, name.decode())

    monkeypatch.setattr(BulkConnection, "call", call)
    assert shell.open_shell(url(bad, "serving")).address == "serving:2"
    assert login._is_accepted(Login(), [f"{bad}:1", "serving:2"])
    assert reachable_options(url(bad, "serving"))["host"] == "serving"


def test_single_address_is_not_examined(nodes):
    assert execute(url("old-copy"), "INFO") == "old-copy"
    assert nodes.asked == [("old-copy", "PING"), ("old-copy", "INFO")]


def test_later_commands_ask_only_the_chosen_node(nodes, monkeypatch):
    execute(url("empty", "serving"), "SET")
    monkeypatch.setattr(node_choice, "HEAD_START_S", 600)
    nodes.asked.clear()
    execute(url("empty", "serving"), "SET")
    assert {state for state, _ in nodes.asked} == {"serving"}


def test_without_a_serving_node_the_best_one_answers(nodes):
    ranking = ["partial", "cut-off", "old-copy", "userless", "dead"]
    for best in range(3):
        assert execute(url(*reversed(ranking[best:])), "INFO") == ranking[best]


def test_hung_node_is_not_awaited_without_a_quorum(nodes, monkeypatch):
    monkeypatch.setattr(node_choice, "PATIENCE_S", 0.01)
    assert typed(shell.open_shell(url("hung", "cut-off")), "INFO") == ["cut-off"]


def test_error_without_a_quorum_names_each_node_and_a_step(nodes):
    with pytest.raises(CommandError) as raised:
        execute(url("dead", "cut-off", "old-copy"), "SET")
    for part in (
        "dead:1: Connection refused",
        "cut-off:2: the quorum is lost",
        "old-copy:3: outdated",
        "doctor",
    ):
        assert part in str(raised.value)


def test_error_without_a_usable_node_names_each_and_tries_a_login_once(nodes):
    with pytest.raises(CommandError, match=r"(?s)userless:3: wrong user.*timed-out:2: .*restart.*dead:1"):
        execute(url("dead", "timed-out", "userless"), "SET")
    assert len(nodes.asked) == 3


@pytest.mark.parametrize(
    "error",
    [
        FAILURES["timed-out"],
        redis.ResponseError("INDETERMINATE the leader was lost"),
        redis.ResponseError(f"{REJECTION} script: {'0' * 40}, on @user_script:1."),
    ],
)
def test_command_that_may_have_run_is_not_repeated(nodes, error):
    nodes.write_error = error
    with pytest.raises(CommandError):
        execute(url("serving", "serving"), "SET")
    assert len(nodes.writes) == 1
    if isinstance(error, redis.ResponseError):
        assert typed(shell.open_shell(url("serving", "serving")), "SET") == [str(error)]
        assert len(nodes.writes) == 2


def test_user_of_the_backup_gets_a_node_that_serves(nodes):
    nodes.forbidden = {"COMITY.STATUS", "COMITY.ROUTES"}
    assert execute(url("old-copy", "cut-off", "serving"), "INFO") == "serving"


def test_shell_of_a_user_who_cannot_ask_moves_only_its_first_command(nodes):
    nodes.forbidden = {"COMITY.STATUS", "COMITY.ROUTES", "COMITY.BACKUP"}
    addresses = url("old-copy", "cut-off", "serving")
    assert typed(shell.open_shell(addresses), "SET") == ["OK"]
    opened = shell.open_shell(addresses)
    assert typed(opened, "PING") + typed(opened, "SET") == ["old-copy", REJECTION]
    assert typed(shell.open_shell(url("old-copy", "cut-off")), "SET") == [REJECTION]
    assert nodes.writes == ["serving:3"]


def test_shell_selects_its_database_at_a_node_that_serves(nodes):
    nodes.forbidden = {"COMITY.STATUS", "COMITY.ROUTES", "COMITY.BACKUP"}
    opened = shell.open_shell(url("old-copy", "cut-off", "serving") + "/1")
    assert (opened.address, opened.database) == ("serving:3", 1)
    with pytest.raises(CommandError, match="cannot select database 1"):
        shell.open_shell(url("old-copy", "cut-off") + "/1")


@pytest.mark.parametrize("others", [("cut-off",), ("dead", "cut-off"), ("dead",)])
def test_shell_of_a_user_who_cannot_ask_says_that_no_node_serves(nodes, others):
    nodes.forbidden = {"COMITY.STATUS", "COMITY.ROUTES", "COMITY.BACKUP"}
    opened = shell.open_shell(url("old-copy", *others))
    assert typed(opened, "SET") == [REJECTION]
    for part in ("old-copy:1", *others, "doctor"):
        assert part in opened.outage


def test_former_leader_is_not_asked_for_the_keyspaces(monkeypatch):
    members = [
        NodeStatus(node, state, STATUSES[state] | {"groups": {"default": {"leader": node}}})
        for node, state in ((1, "cut-off-leader"), (2, "serving"))
    ]
    monkeypatch.setattr(keyspace_status, "query_members", lambda _: members)
    assert list(keyspace_status.addresses("")) == [2, 1]
