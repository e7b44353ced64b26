"""Each command is counted, shown to MONITOR and audited once, whatever its path and however it is retried."""

import re
from collections import Counter
from contextlib import contextmanager
from itertools import permutations
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.slow_coordinator import delay

from comity.node.clients import audit
from comity.node.runtime.config import NodeLimits
from comity.units import SECOND_NS

pytestmark = pytest.mark.slow

INCR = "redis.call('INCR',KEYS[1])"
LIBRARY = f"#!lua name=lib\nredis.register_function('add', function(KEYS) return {INCR} end)"


class Path(NamedTuple):
    """Commands that increment the key `@`, with the records that they and their scripts must leave."""

    commands: str
    records: str
    script_records: str = ""


PATHS = {
    "plain": Path("INCR @", "incr @"),
    "pipeline": Path("INCR @; GET @; INCR @; STRLEN @", "incr @; get @; incr @"),
    "after_error": Path("NOSUCH; INCR @", "incr @"),
    "wrapped": Path("COMITY.AT linearizable INCR @", "incr @"),
    "transaction": Path("MULTI; INCR @; EXEC", "incr @; exec"),
    "transactions": Path("; ".join(["MULTI; INCR @; EXEC"] * 3), "; ".join(["incr @; exec"] * 3)),
    "script": Path(f"EVAL {INCR} 1 @", "eval @", "incr @"),
    "scripts": Path(f"EVAL {INCR} 1 @; EVAL {INCR} 1 @", "eval @; eval @", "incr @; incr @"),
    "queued_script": Path(f"MULTI; EVAL {INCR} 1 @; EXEC", "eval @; exec", "incr @"),
    "cross_shard_script": Path(f"EVAL {INCR}redis.call('GET','x@') 1 @", "eval @", "incr @; get x@"),
    "function": Path("FCALL add 1 @", "fcall @", "incr @"),
}
KEYS = [f"k:{name}" for name in PATHS]


class Audited(Cluster):
    def __init__(self, count):
        self.lines, self.lagging, self.late_frames = [], None, []
        super().__init__(count, bounds=NodeLimits(request_deadline_ns=SECOND_NS))

    def configured(self, config):
        return replace(config, audit=True)

    def turned(self, node, turn):
        self.lines += turn.audit

    def _offer_frame(self, sender, receiver, envelopes):
        if receiver != self.lagging:
            return super()._offer_frame(sender, receiver, envelopes)
        self.late_frames.append((sender, receiver, envelopes))
        return False

    @contextmanager
    def lag(self, node):
        """Keep a node from learning what happens, so that it dispatches commands in vain."""
        self.lagging = node
        yield
        self.lagging = None
        while self.late_frames:
            self.deliver_frame(*self.late_frames.pop(0))

    def records(self, kind=audit.COMMAND):
        return Counter(line.what for line in self.lines if (line.kind, line.user) == (kind, "app"))


@contextmanager
def no_retry(cluster, admin, node):
    yield


@contextmanager
def migration(cluster, admin, node):
    with cluster.lag(node):
        admin.send("KEYSPACE ALTER k SHARDS 3")
        cluster.run(300)
        yield


@contextmanager
def lock(cluster, admin, node):
    host = cluster.hosts[admin.node]
    group = host.router.tables[0].route_key(b"k:")
    resume = delay(host.coordinator, lambda request: request.participant != group.number)
    with cluster.lag(node):
        admin.send("MSET " + " ".join(f"{key} 0" for key in [*KEYS, "z:other"]))
        cluster.run(30)
        assert group.has_locks
        yield
    cluster.run(50)
    resume()


@contextmanager
def outage(cluster, admin, node):
    cluster.cut = set(permutations(cluster.hosts, 2))
    cluster.run(3000)
    yield
    cluster.run(2500)
    cluster.cut = set()


@contextmanager
def conflict(cluster, admin, node):
    with cluster.lag(node):
        assert admin("MSET " + " ".join(f"{key} 0" for key in KEYS)) == OK
        yield


def logged_in(cluster, node=1):
    client = Client(cluster, node)
    assert client("AUTH app secret") == OK
    return client


def audited_cluster(nodes, selected):
    cluster = started(nodes, Audited)
    admin = Client(cluster)
    assert admin("ACL SETUSER app on nopass ~* &* +@all") == OK
    assert admin(["CONFIG", "SET", "comity-audit-commands", selected, "comity-outage", "wait"]) == OK
    assert admin(["FUNCTION", "LOAD", LIBRARY]) == b"lib"
    return cluster


def expand(field):
    """Return one field of every path as a list, with the path's own key."""
    texts = [getattr(path, field).replace("@", key) for key, path in zip(KEYS, PATHS.values(), strict=True)]
    return [text.split("; ") if text else [] for text in texts]


def tally(field):
    return Counter(item for items in expand(field) for item in items)


def calls(host):
    return Counter({name.decode(): info.calls for name, info in host.clients.command_index.by_name.items()})


@pytest.mark.soak_combinations
@pytest.mark.parametrize("is_watched", [True, False], ids=["watched", "shortcuts"])
@pytest.mark.parametrize("is_gateway", [False, True], ids=["replica", "gateway"])
@pytest.mark.parametrize("retry", [no_retry, migration, lock, outage, conflict])
def test_every_path_is_observed_once_through_every_retry(retry, is_gateway, is_watched):
    cluster = audited_cluster(3, "incr get eval fcall exec" if is_watched else "")
    admin = Client(cluster, cluster.elect())
    assert admin(f"KEYSPACE CREATE k NODES {admin.node if is_gateway else '1,2,3'}") == OK
    assert admin(f"KEYSPACE CREATE z NODES {admin.node}") == OK
    cluster.run(500)
    leader = cluster.hosts[admin.node].router.tables[0].route_key(b"k:").leader
    node = min(cluster.hosts.keys() - {admin.node, leader})
    clients, monitor = [logged_in(cluster, node) for _ in PATHS], Client(cluster, node)
    if is_watched:
        assert monitor("MONITOR") == OK
    before = calls(cluster.hosts[node])

    with retry(cluster, admin, node):
        for client, commands in zip(clients, expand("commands"), strict=True):
            client.send(*commands)
    for client, commands in zip(clients, expand("commands"), strict=True):
        assert len(client.receive(len(commands), within_ms=10_000)) == len(commands), commands

    sent = tally("commands") - Counter(["NOSUCH"]) + Counter(["INCR k:wrapped"])
    assert calls(cluster.hosts[node]) - before == Counter(each.split()[0] for each in sent.elements())
    records, of_scripts = tally("records"), tally("script_records")
    if is_watched:
        shown = re.findall(r"\[0 test\] (.*)\r", cluster.received(node, monitor.connection).decode())
        assert Counter(line.replace('"', "") for line in shown) == sent
        assert not records + of_scripts - cluster.records()
        repeated = cluster.records() - records - of_scripts
        assert set(repeated) <= set(() if retry is no_retry else of_scripts)
    values = Client(cluster, node)(["MGET", *KEYS])
    assert values == [b"%d" % (records + of_scripts)[f"incr {key}"] for key in KEYS]


@pytest.mark.parametrize(
    "script",
    [
        f"{INCR} redis.call('INCR', 'unselected') redis.call('GET', KEYS[1])",
        f"{INCR} error('after the write')",
        f"{INCR} for _ = 1, 4e6 do end",
        f"redis.call('SELECT', 1) {INCR}",
    ],
    ids=["filtered", "failing", "long", "other database"],
)
def test_script_is_audited_only_for_the_run_that_counts(script):
    cluster = audited_cluster(1, "@write=k*")
    logged_in(cluster)(["EVAL", script, 1, "key"])
    assert cluster.records() == {"incr key": 1}


def test_proxied_script_of_the_default_user_is_audited_under_that_name():
    cluster = audited_cluster(3, "incr")
    assert Client(cluster).pipeline("ACL DELUSER app", "KEYSPACE CREATE k NODES 2") == [1, OK]
    cluster.run(500)
    assert Client(cluster)("FCALL add 1 k:a") == 1
    assert [line.user for line in cluster.lines if line.kind == audit.COMMAND] == ["default"]


def test_script_records_beyond_the_limit_are_reported_as_lost(monkeypatch):
    monkeypatch.setattr(audit, "MAX_PENDING_LINES", 20)
    cluster = audited_cluster(1, "incr")
    logged_in(cluster)(["EVAL", f"for _ = 1, 50 do {INCR} end", 1, "key"])
    cluster.hosts[1].audit.on_written(20, (20, ""), "")
    logged_in(cluster)
    cluster.run(100)
    (lost,) = [int(line.what.split()[0]) for line in cluster.lines if line.kind == audit.LOST]
    assert cluster.records() == {"incr key": 50 - lost}


def test_destructive_commands_are_audited_once():
    cluster = audited_cluster(1, "flushall")
    client = logged_in(cluster)
    for command in ("KEYSPACE CREATE k", "FLUSHALL", "KEYSPACE DROP k DELETE"):
        assert client(command) == OK
    assert cluster.records() == {"flushall": 1}
    assert cluster.records(audit.ADMINISTRATION) == {"keyspace|create k": 1, "keyspace|drop k DELETE": 1}
