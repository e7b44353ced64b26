"""The --wait options and the reports of a cancelled change, against a cluster in memory."""

import json
from types import SimpleNamespace

import pytest
import redis
from tests.support.memory_client import OK, Client, started

from comity.cli import member, status
from comity.cli.main import main
from comity.formats.versions import FLOOR
from comity.observe.log import level_of
from comity.ops import keyspace_status, node_status, redis_connection
from comity.system import polling

pytestmark = pytest.mark.slow

URL = "redis://node:1,node:2,node:3"
UNFIT = "key 'k:unfit' cannot be copied"


class MemoryRedis:
    """The part of a redis-py client that the operator's commands use."""

    def __init__(self, site, node):
        self.site, self.node, self.queued = site, node, None

    def execute_command(self, *words):
        if self.queued is not None:
            return self.queued.append(words)
        if isinstance(reply := self._reply(words), Exception):
            raise reply
        return reply

    def _reply(self, words):
        if self.node not in self.site.cluster.hosts:
            return redis.ConnectionError("Connection refused")
        reply = Client(self.site.cluster, self.node)(words, within_ms=20_000)
        if isinstance(reply, str):
            return redis.ResponseError(reply.removeprefix("ERR "))
        if words == ("COMITY.STATUS",) and self.node in self.site.edits:
            return json.dumps(self.site.edits[self.node](json.loads(reply)))
        return (
            [[word.decode() for word in row] for row in reply] if isinstance(reply, list) else reply.decode()
        )

    def ping(self):
        self.execute_command("PING")

    def pipeline(self, transaction):
        self.queued = []
        return self

    def execute(self, raise_on_error):
        return [*map(self._reply, self.queued)]

    def close(self):
        pass

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


class Site:
    """Three nodes in memory, and the command line connected to them in virtual time."""

    def __init__(self, monkeypatch, capsys):
        self.cluster, self.capsys = started(), capsys
        self.edits = {}
        """By node, a function that changes its status."""
        self.later = None
        """Called once, after a command has waited for `later_s`."""
        self.later_s = self.waited_s = 0
        clock = SimpleNamespace(monotonic=lambda: self.cluster.now_ns / 1e9, sleep=self._sleep)
        for module in (keyspace_status, member, polling, status):
            monkeypatch.setattr(module, "time", clock)
        for module in (keyspace_status, node_status, redis_connection):
            monkeypatch.setattr(module, "connect", lambda address, *_: MemoryRedis(self, int(address[-1])))
        monkeypatch.setattr(node_status, "MAX_CONCURRENT_QUERIES", 1)
        monkeypatch.setenv("COMITY_URL", URL)

    def _sleep(self, seconds):
        self.cluster.run(int(1000 * seconds))
        self.waited_s += seconds
        assert self.waited_s < 100, "the command does not finish"
        if self.later and self.waited_s > self.later_s:
            self.later, later = None, self.later
            later()

    def run(self, line):
        self.waited_s = 0
        with pytest.raises(SystemExit) as ended:
            main(line.split())
        return ended.value.code or 0, *self.capsys.readouterr()

    def call(self, line):
        return Client(self.cluster)(line)

    def stop_node(self):
        self.cluster.kill(3)
        self.cluster.elect()

    def restart_node_after(self, seconds):
        self.later_s, self.later = seconds, lambda: self.cluster.start(3)

    def block_creations(self):
        """Begin a creation that needs node 3, which is down. Later ones queue behind it."""
        self.stop_node()
        assert self.call("KEYSPACE CREATE stuck REPLICAS 1 NODES 3") == OK


@pytest.fixture
def site(monkeypatch, capsys):
    return Site(monkeypatch, capsys)


def test_status_waits_for_a_member_and_its_migration(site):
    site.block_creations()
    code, _, err = site.run("status --wait --timeout 3s")
    assert code == 1
    assert err.endswith("not settled after 3 s:\n  node 3 is unreachable\n  keyspace 'stuck' is creating\n")
    site.restart_node_after(3)
    code, out, err = site.run("status --wait")
    assert (code, err.splitlines()[0]) == (0, "waiting: node 3 is unreachable")
    assert "other keyspaces: stuck" in out
    assert site.run("status --wait --timeout 0 --json")[0] == 0


def test_status_waits_for_a_cluster_that_is_not_running_yet(site):
    for node in (1, 2, 3):
        site.cluster.kill(node)
    code, _, err = site.run("status --wait --timeout 1")
    assert (code, "no node is reachable" in err) == (1, True)
    site.later = lambda: [site.cluster.start(node) for node in (1, 2, 3)]
    assert site.run("status --wait")[0] == 0


@pytest.mark.parametrize("options", ["--wait --watch 1", "--timeout 1"])
def test_status_rejects_options_that_would_have_no_effect(site, options):
    assert site.run(f"status {options}")[0] == 2


@pytest.mark.ci_cases("raft", "gossip")
@pytest.mark.parametrize("mode", ["raft", "chain", "gossip"])
def test_keyspace_wait_ignores_a_down_node_and_a_stuck_keyspace(site, mode):
    for name in "jk":
        assert (
            site.run(f"keyspace create {name} --replication {mode} --replicas 2 --nodes 1,2 --wait")[0] == 0
        )
    site.block_creations()
    for change in ("drop k --delete", "alter j --shards 2", "alter j --replicas 3 --nodes any"):
        code, _, err = site.run(f"keyspace {change} --wait")
        assert (code, err) == (0, ""), f"{change}: {err}"


def test_keyspace_wait_includes_the_move_of_replicas(site):
    assert site.run("keyspace create k --replicas 1 --nodes 1 --wait")[0] == 0
    assert site.run("keyspace alter k --nodes 2 --wait") == (0, "altered: k\n", "")
    view = json.loads(site.call("KEYSPACE INFO k"))["view"]
    assert (view["nodes"], view["joining"], view["outgoing"]) == ([2], [], [])


def test_keyspace_wait_outlasts_its_patience_while_the_change_is_queued(site):
    site.block_creations()
    site.restart_node_after(keyspace_status.PATIENCE_S + 2)
    assert site.run("keyspace create k --replicas 2 --wait")[0] == 0
    assert json.loads(site.call("KEYSPACE INFO k"))["state"] == "active"


def test_keyspace_wait_ends_with_a_note_if_only_a_fault_remains(site):
    assert site.run("keyspace create k --replicas 1 --nodes 3 --wait")[0] == 0
    site.stop_node()
    code, out, err = site.run("keyspace alter k --nodes 3 --wait")
    assert (code, out) == (0, "altered: k\n")
    assert err.startswith("note: the change is made, but node 1 is not ready: it cannot serve 'k'")


def test_keyspace_wait_ends_with_a_note_if_a_broken_link_stops_the_move_of_replicas(site):
    old, new = sorted({1, 2, 3} - {site.cluster.elect()})
    assert site.run(f"keyspace create k --replicas 1 --nodes {old} --wait")[0] == 0
    site.cluster.cut = {(old, new), (new, old)}
    site.cluster.hosts[old].peers.link_down(new, refused=False)
    site.cluster.hosts[new].peers.link_down(old, refused=False)
    code, _, err = site.run(f"keyspace alter k --nodes {new} --wait")
    assert (code, f"node {old} has no link to node {new}" in err) == (0, True), err
    assert site.run("keyspace create j --replicas 1 --nodes 1 --wait")[::2] == (0, "")


def test_keyspace_wait_fails_if_the_creation_is_cancelled_after_its_reply(site):
    assert site.call("HSET k:unfit f v") == 1
    site.block_creations()
    site.restart_node_after(1)
    code, out, err = site.run("keyspace create k --replication quorum --wait")
    assert (code, out) == (1, "")
    assert f"the creation of keyspace 'k' was cancelled: {UNFIT}" in err


def test_cancelled_creation_is_reported_until_it_is_given_up(site):
    assert site.call("HSET k:unfit f v") == 1
    site.block_creations()
    assert site.call("KEYSPACE CREATE k REPLICATION quorum") == OK
    site.cluster.start(3)
    text = f"the creation of keyspace 'k' was cancelled: {UNFIT}"
    check_reports(
        site, text, "keyspace drop k --keep", ["keyspace info k", "shards k", "status --keyspace k"]
    )
    assert site.call("HGET k:unfit f") == b"v"
    assert site.call("KEYSPACE DROP k KEEP").startswith("ERR there is no keyspace 'k'")


@pytest.mark.parametrize("dismissal", ["keyspace alter k --replication raft", "keyspace drop k --keep"])
def test_cancelled_alter_is_reported_until_the_next_change(site, dismissal):
    assert site.run("keyspace create k --wait")[0] == 0
    assert site.call("HSET k:unfit f v") == 1
    site.call("KEYSPACE ALTER k REPLICATION quorum")
    assert "`comity keyspace alter k --replication raft`" in site.run("status --wait")[2]
    for line in ("keyspace info k", "shards"):
        assert f"the last change was cancelled: {UNFIT}" in site.run(line)[1]
    check_reports(site, f"the last change of keyspace 'k' was cancelled: {UNFIT}", dismissal, [])


def too_old(status):
    return status | {"version": "0.7.0", "format": FLOOR - 1, "newest_format": FLOOR - 1}


def without_formats_or_members(status):
    return {name: status[name] for name in ("node", "ready", "groups", "catalogue")} | {"version": "0.1.0"}


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({2: too_old}, "node 2 runs comity 0.7.0, which is too old"),
        (dict.fromkeys((1, 2, 3), without_formats_or_members), "runs comity 0.1.0, which is too old"),
    ],
)
def test_node_before_the_previous_release_is_named_and_not_reported_as_down(site, edits, text):
    site.edits = edits
    for line in ("status", "status --wait", "member list", "keyspace list", "scrub", "upgrade status"):
        code, out, err = site.run(line)
        assert (code, out, text in err) == (2, "", True), (line, err)
    assert all(each.status for each in node_status.query_members(URL, any_release=True))


def test_node_of_the_previous_release_is_accepted_before_its_own_finalization(site):
    site.edits = dict.fromkeys((1, 2, 3), lambda status: too_old(status) | {"newest_format": FLOOR})
    assert site.run("member list")[0] == 0


def check_reports(site, text, dismissal, failing):
    code, _, err = site.run("status --wait")
    assert (code, text in err) == (1, True)
    for line in ("status", "keyspace list", *failing):
        code, out, err = site.run(line)
        assert (bool(code), text in out + err) == (line in failing, True), line
    ((event, fields),) = [note[1:] for note in site.cluster.notes if UNFIT in str(note[2].get("reason"))]
    assert (event, level_of(event), fields["keyspace"]) == ("move given up", "warning", "k")
    assert site.run(f"{dismissal} --wait")[0] == 0
    code, out, err = site.run("status --wait")
    assert (code, "cancelled" in out + err) == (0, False)


@pytest.mark.parametrize("verb", ["CREATE", "ALTER"])
def test_reason_for_a_cancellation_hides_a_key_that_the_user_cannot_read(site, verb):
    if verb == "ALTER":
        assert site.call("KEYSPACE CREATE k") == OK
    assert site.call("HSET k:it's-unfit f v") == 1
    site.call(f"KEYSPACE {verb} k REPLICATION quorum")
    assert site.run("status --wait")[0] == 1
    assert site.call("ACL SETUSER watcher on >secret +@all") == OK
    client = Client(site.cluster, site.cluster.elect())
    assert client("AUTH watcher secret") == OK
    for command in ("KEYSPACE INFO k", "COMITY.STATUS", "COMITY.CLUSTER", "COMITY.EVENTS"):
        reply = str(client(command))
        assert "key (hidden)" in reply, command
        assert "unfit" not in reply, command


def test_promotion_waits_for_the_reachable_nodes_only(site):
    site.stop_node()
    member._await_agreement(URL, "default", 5)
    assert not site.capsys.readouterr().err
    site.cluster.kill(site.cluster.elect())
    member._await_agreement(URL, "default", 1)
    assert site.capsys.readouterr().err.startswith("note: the change is made, but ")
