"""Every command of the CLI: what it must do beside a bad node, or why it has no row."""

import json
import re
import tarfile
from contextlib import contextmanager
from typing import NamedTuple

from tests.support.bad_nodes import FAR_BEHIND, PATIENCE_S, call
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, Node, connect, serve_command
from comity.chaos.network import Endpoint
from comity.chaos.ports import free_ports
from comity.ops.login import Login

WITHOUT_CLUSTER = {
    "These start their own nodes, or signal local processes": "up, down, kill, serve, chaos, tour, demo",
    "These use only files": "init, logout, recover, certs issue, certs renew, certs list, "
    "encryption-keys, audit, charter amend, check, manual, new",
    "These use only a simulation": "simulate, explore, workbench, lab, grade",
    "This asks only a backend": "keyspace stored",
}
ELSEWHERE = {
    "It needs no answer, and `test_charter_upgrade.py` has it": "charter create",
    "It needs the rows of an old release, so `test_backend_upgrade.py` has it": "upgrade backend",
    "It fails over like the client, so `integration/etcd/test_failover.py` has it": "etcd",
    "It needs an etcd store, so `integration/etcd/test_space.py` has it": "renumber",
    "It needs a CA, so `test_certificate_logins.py` has this": "certs revoke",
    "The tests of `deploy` give it bad hosts in virtual time": "deploy",
    "A charter needs four replicas, so `test_byzantine.py` has these": "charter apply, charter upgrade, "
    "charter show",
    "These need an upgrade under way, so `test_rolling_upgrade.py` has them": "upgrade hold, upgrade resume",
}
"""Commands that contact a cluster, but have no row. The name of a group stands for all its commands."""


class Row(NamedTuple):
    commands: list[str]
    stage: int
    """The rows of a stage run side by side, after those of the stage before."""
    check: object


ROWS = []


def row(commands, stage=0):
    return lambda check: ROWS.append(Row(commands.split(", "), stage, check)) or check


@contextmanager
def other_cluster(scene):
    """Yield the node of a healthy cluster, and its URL."""
    with Cluster(1, directory=scene.directory / "other") as other:
        other.start(PATIENCE_S)
        yield other.node(1), f"redis://{other.endpoints[0].redis_address}"


def ping_as(scene, user, password):
    at = scene.good[0].endpoint
    with connect(at.host, at.redis_port, PATIENCE_S, Login(False, user, password)) as client:
        return client.ping()


# -- diagnosis


@row("status, top")
def status(scene):
    def counts_two():  # A stall of either remaining node costs the majority for a moment.
        shown = scene.advises("status").stdout
        assert "degraded: 2 of 3 nodes ready" in shown, shown
        return True

    until("the verdict", counts_two, PATIENCE_S, retry_on=AssertionError, pause_s=0.5)
    shown = scene.works("top", "--once", "--every", "0.2")
    assert "orders" in shown, shown


@row("doctor")
def doctor(scene):
    scene.advises("doctor")


@row("logs, debug bundle")
def evidence(scene):
    good = {each.number for each in scene.good}
    assert {json.loads(line)["node"] for line in scene.works("logs", "--json").splitlines()} >= good
    scene.works("debug", "bundle", "--output", "bundle.tar.gz")
    with tarfile.open(scene.directory / "bundle.tar.gz") as bundle:
        assert all(any(f"node-{number}/status" in name for name in bundle.getnames()) for number in good)


@row("alerts")
def alerts(scene):
    scene.run("alerts", "--silence", "slow-disk", "--for", "2h")  # An active alert makes it exit with 1.
    assert "slow-disk is silenced" in scene.run("alerts").stdout


@row("shards, explain, member list")
def layout(scene):
    assert "orders" in scene.works("shards")
    assert "raft" in scene.works("explain", "orders").lower()
    listed = scene.works("member", "list")
    assert all(each.endpoint.redis_address in listed for each in scene.cluster.nodes), listed


@row("measure")
def measure(scene):
    # The keyspace is looked up before the simulation starts.
    done = scene.run("measure", "absent")
    assert "existing keyspaces: default" in done.stderr, done.stderr


@row("scrub")
def scrub(scene):
    assert scene.advises("scrub").returncode == 3


@row("fix-clock")
def fix_clock(scene):
    if shown := scene.works_or_advises("fix-clock"):
        assert "ahead" in shown, shown


@row("upgrade status, upgrade finalize")
def upgrade(scene):
    for verb in ("status", "finalize"):
        if shown := scene.works_or_advises("upgrade", verb):
            assert "format" in shown, shown


# -- settings and users


@row("config set, config get, config reset")
def settings(scene):
    scene.works("config", "set", "slowlog-max-len", 77)
    assert re.search(r"slowlog-max-len +all +77", scene.works("config", "get", "slowlog-max-len"))
    scene.works("config", "reset", "slowlog-max-len")
    assert "77" not in str(scene.call("CONFIG", "GET", "slowlog-max-len"))


@row("config history, config undo", stage=1)
def history_of_settings(scene):
    scene.call("CONFIG", "SET", "slowlog-max-len", 88)
    assert "88" in scene.works("config", "history").splitlines()[-1]
    scene.works("config", "undo")
    assert "88" not in str(scene.call("CONFIG", "GET", "slowlog-max-len"))


@row("user add, user password, user list, user remove")
def users(scene):
    scene.works_or_advises(
        "user", "add", "analyst", "+@connection", "--keep-default", typed="the-first-long-password\n"
    )
    assert ping_as(scene, "analyst", "the-first-long-password")
    scene.works_or_advises("user", "password", "analyst", typed="the-second-long-password\n")
    assert ping_as(scene, "analyst", "the-second-long-password")
    assert "analyst" in scene.works("user", "list")
    scene.works_or_advises("user", "remove", "analyst")
    assert "analyst" not in str(scene.call("ACL", "USERS"))


@row("token issue, token revoke", stage=1)
def tokens(scene):
    done = scene.run("token", "issue", "--user", "admin", "--ttl", "1h")
    assert ping_as(scene, "admin", token := done.stdout.strip()), done.stderr
    scene.works("token", "revoke", re.search(r"token revoke (\w+)", done.stderr)[1])
    assert scene.run(
        "cli", "--url", f"redis://admin:{token}@{scene.good[0].endpoint.redis_address}", "PING"
    ).returncode


@row("login")
def login(scene):
    del scene.environment["COMITY_URL"]
    scene.works("login", f"redis://{scene.addresses}", typed=scene.bad.login.password + "\n")
    assert "paid" in scene.works("cli", "GET", "order")


# -- data


@row("cli, trace, bench")
def commands(scene):
    assert "paid" in scene.works("cli", typed="GET orders:1\n")
    scene.works("trace", "SET", "city", "Lisbon")
    assert scene.call("GET", "city") == b"Lisbon"
    scene.call("SET", "bench:00000000", "mine")
    scene.works("bench", "--tests", "set", "--clients", 1, "--requests", 20, "--keys", 1)
    assert scene.call("KEYS", "bench:*") == [b"bench:00000000"]
    assert scene.call("GET", "bench:00000000") == b"mine"


@row("probe")
def probe(scene):
    report = scene.works("probe", "--seconds", 2)
    assert re.search(r"\b[1-9]\d* operations", report), report


@row("changes")
def changes(scene):
    scene.call("CONFIG", "SET", "orders:comity-changes", "yes")
    assert '"orders:1"' in scene.works("changes", "orders", "--start", "contents", "--no-follow")


@row("keyspace create, keyspace list, keyspace info, keyspace alter, keyspace drop, backup events", stage=1)
def keyspaces(scene):
    scene.works("keyspace", "create", "carts", "--partition", "hash", "--wait")
    scene.call("SET", "carts:1", "full")
    assert "carts" in scene.works("keyspace", "list")
    scene.works("keyspace", "alter", "carts", "--shards", 2, "--wait")
    assert len(json.loads(scene.works("keyspace", "info", "carts"))["shards"]) == 2
    assert scene.call("GET", "carts:1") == b"full"
    scene.works_or_advises("keyspace", "drop", "carts", "--delete")
    until("the drop", lambda: scene.call("GET", "carts:1") is None, PATIENCE_S)
    assert "keyspace carts" in scene.works("backup", "events")


@row("keyspace attach", stage=3)
def attach(scene):
    name = f"kept{scene.bad.endpoint.redis_port}"
    with other_cluster(scene) as (other, url):
        options = "--replication", "engine", "--option", f"url={scene.backend}", "--url", url, "--wait"
        scene.works("keyspace", "create", name, *options)
        call(other, "SET", f"{name}:1", "stored")

    def attempt():  # The keyspace is created first, which can outlast the deadline even on healthy nodes.
        done = scene.run("keyspace", "attach", name, scene.backend)
        return "not in effect on every node yet; repeat the command" not in done.stderr and done

    if (done := until("the keyspace's creation", attempt, PATIENCE_S, pause_s=0.5)).returncode:
        scene.check_advice(done)
    else:
        assert scene.call("GET", f"{name}:1") == b"stored"


@row("export, import, diff")
def copies(scene):
    with other_cluster(scene) as (other, url):
        scene.works("export", "dump.rdb")
        scene.works("import", "dump.rdb", "--url", url, "--match", "order")
        assert call(other, "GET", "order") == b"paid"
        scene.works("import", scene.url, "--url", url, "--match", "orders:*", "--without-passwords")
        assert call(other, "GET", "orders:1") == b"paid"
        call(other, "SET", "imported", "yes")
        assert "imported" in scene.run("diff", scene.url, url, "--match", "imported").stdout
        scene.works("import", url, "--match", "imported")
        assert scene.call("GET", "imported") == b"yes"


@row("backup start, backup status, backup verify, restore, backup stop, backup run", stage=1)
def backup(scene):
    place = (scene.directory / "backup").as_uri()
    try:
        scene.works("backup", "start", place, "--skip-external")
        until(
            "a recovery point", lambda: not scene.run("backup", "status").returncode, PATIENCE_S, pause_s=0.5
        )
        scene.works("restore", place, "--keyspace", "orders", "--as", "restored")
        assert scene.call("GET", "restored:1") == b"paid"
        assert "verified" in scene.works("backup", "verify")
    finally:
        scene.works("backup", "stop")
    place += "-2"
    with scene.running("backup", "run", place, "--skip-external"):
        until(
            "a recovery point",
            lambda: not scene.run("backup", "status", place).returncode,
            PATIENCE_S,
            pause_s=0.5,
        )


# -- changes of the whole cluster


@row("member transfer, keyspace lead", stage=1)
def leadership(scene):
    target = next(each.number for each in scene.good if each.number != scene.group("orders")["leader"])

    def leads_or_warns():  # The balancer may move the lead at any time.
        done = scene.run("keyspace", "lead", "orders", target)
        assert done.returncode == 0, done.stderr
        if f"node {scene.bad.number} " in done.stderr:
            return scene.check_advice(done)
        return scene.group("orders")["leader"] == target

    until("the new leader", leads_or_warns, PATIENCE_S, pause_s=0.5)
    assert scene.advises("member", "transfer", scene.bad.number).returncode


@row("rebuild")
def rebuild(scene):
    """Rebuilding one of the two others would cost the majority."""
    other = scene.good[1]
    assert scene.advises("rebuild", other.number, "--data", other.data, "--force", "--seconds", 5).returncode
    assert call(other, "GET", "order") == b"paid"


@row("keyspace isolate", stage=3)
def isolate(scene):
    if scene.works_or_advises("keyspace", "isolate") is not None:
        assert scene.call("GET", "order") == b"paid"


@row("cutover", stage=2)
def cutover(scene):
    with other_cluster(scene) as (other, url):
        with scene.running("import", scene.url, "--url", url, "--follow", "--without-passwords") as follower:
            _await_follower(scene, follower, url)
            if scene.works_or_advises("cutover", "--url", url) is None:
                scene.works("cutover", "--url", url, "--writers-stopped")
        assert call(other, "GET", "order") == b"paid"


@row("promote", stage=2)
def standby(scene):
    """Only a whole cluster becomes a standby, so `promote` finds at a node that serves that it is none."""
    with other_cluster(scene) as (other, url):
        call(other, "SET", "order", "sent")
        assert scene.advises("import", url, "--follow", "--standby", "--replace-all").returncode
    done = scene.run("promote", "--force")
    assert "not a standby" in done.stderr, done.stderr
    assert scene.call("GET", "order") == b"paid"


def _await_follower(scene, follower, url):
    def has_caught_up():
        assert follower.poll() is None, [each.read_text() for each in follower.logs]
        return "lag" in scene.run("cutover", "--status", "--url", url).stdout

    until("the import follows", has_caught_up, PATIENCE_S, pause_s=0.5)


@row("member add, member update, member remove, member promote", stage=4)
def replacement(scene):
    """A fourth node takes the place of the bad one."""
    at, data = Endpoint(4, "127.0.0.1", *free_ports(3)), scene.directory / "node-4"
    hint = scene.works("member", "add", 4, at.peer_address, f"127.0.0.1:{free_ports(1)[0]}")
    scene.works("member", "update", 4, at.peer_address, at.redis_address)
    command = serve_command(at, [at], data, "rocksdb") + scene.cluster.options
    command += ["--members", scene.cluster.members, "--join-token", re.search(r"--join-token (\S+)", hint)[1]]
    node = Node(at, command, scene.directory / "node-4.log", data, scene.bad.login)
    try:
        node.start()
        if scene.state == FAR_BEHIND:  # Snapshots are as slow for the new node.
            assert "node 4" in scene.run("member", "promote", 4, "--wait", "1s").stderr
            voters = set()
        else:
            scene.works("member", "promote", 4, "--wait", "50s")
            voters = {4}
        removal = "member", "remove", scene.bad.number, "--yes"
        # It is rejected while a keyspace moves to the new node.
        until("the removal", lambda: scene.works(*removal), PATIENCE_S, retry_on=AssertionError, pause_s=1)
        voters |= {each.number for each in scene.good}
        until("the new voters", lambda: set(scene.group()["members"]["voters"]) == voters, PATIENCE_S)
    finally:
        node.kill()
