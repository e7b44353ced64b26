"""The recipes of "Migrating from etcd", extracted from the page and run against an in-memory node."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.memory_redis import connect
from tests.support.settled_cluster import settled_cluster

from comity.client import leases, runtimes
from comity.client.leases import Lease, NotHeldError, write

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs/getting-started/migrating-from-etcd.md").read_text(encoding="utf-8")
QUEUED = b"QUEUED"
TTL_MS = 10_000


def blocks(language, text=PAGE):
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def commands(heading):
    """Return the blocks of Redis commands in a section."""
    return blocks("text", PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0])


@pytest.fixture(scope="module")
def recipes():
    names = {}
    exec("\n".join(blocks("python")), names)
    return SimpleNamespace(**names)


@pytest.fixture
def cluster(monkeypatch):
    cluster = settled_cluster(Cluster(1))
    monkeypatch.setattr(runtimes, "elapsed_s", lambda: cluster.now_ns / 1e9)
    monkeypatch.setattr(leases, "RENEWALS", 0.01)  # The cluster has no lock, so no other thread may use it.
    return cluster


@pytest.fixture
def client(cluster):
    return connect(cluster)


@pytest.fixture
def run(cluster):
    """A function that sends the lines of a block on one connection, and returns the replies."""
    connection = Client(cluster)
    return lambda block: [connection(line) for line in block.splitlines()]


@pytest.fixture
def cursor(run):
    """Turn the feed on as the page does, and return a cursor."""
    turned_on, (cursor, events), values = run(commands("Configuration watch")[0])
    assert (turned_on, events, values) == (OK, [], [None, None])
    return cursor.decode()


def read_events(run, command, cursor):
    """Return the next cursor, and the operation, key and value of each event."""
    ((cursor, events),) = run(command.replace("CURSOR", cursor))
    fields = [dict(zip(each[::2], each[1::2], strict=True)) for each in events]
    return cursor.decode(), [(each[b"op"], each[b"key"], each[b"value"]) for each in fields]


def test_lock_commands_exclude_a_rival_and_give_it_a_higher_token(run, client):
    acquire, keep = commands("Lock with a fencing token")
    rival_acquire, rival_keep = (each.replace("worker-1", "worker-2") for each in (acquire, keep))
    assert run(acquire) == [OK, QUEUED, QUEUED, [OK, 1]]
    assert run(rival_acquire)[-1][0] is None
    assert run(rival_keep) == [None, 0]
    renew, release = keep.splitlines()
    client.expire("lock", 1000)
    assert run(renew) == [OK]
    assert 0 < client.ttl("lock") <= 10
    assert run(release) == [1]
    assert run(rival_acquire)[-1] == [OK, 3]
    assert 0 < client.ttl("lock") <= 10


def test_publish_fences_off_an_earlier_holder(recipes, client):
    with Lease(client, "reports") as earlier:
        stale = earlier.number
    assert recipes.publish(client, "fresh")
    assert not write(client, "report", "stale", stale)
    assert client.hget("report", "value") == b"fresh"


def test_watch_commands_return_each_change_under_the_prefix_once(run, client, cursor):
    _, follow = commands("Configuration watch")
    client.mset({"config:colour": "red", "other": 1})
    cursor, events = read_events(run, follow, cursor)
    assert events == [(b"set", b"config:colour", b"red")]
    client.delete("config:colour")
    assert read_events(run, follow, cursor)[1] == [(b"del", b"config:colour", None)]


@pytest.mark.usefixtures("cursor")
def test_watch_yields_the_whole_contents_and_then_each_new_state(recipes, client):
    contents = {b"config:%d" % number: b"old" for number in range(1500)}
    client.mset({**contents, "other": 1})
    states = recipes.watch(client, "config:")

    first = next(states)
    client.pipeline().set("config:0", "new").delete("config:1").execute()
    second = next(states)
    client.flushdb()
    assert next(states) == {}
    assert first == contents
    del contents[b"config:1"]
    assert second == contents | {b"config:0": b"new"}


def test_election_commands_choose_one_leader_at_a_time_and_tell_observers(run, cluster, cursor):
    campaign, observe = commands("Leader election")[0].splitlines()
    rival = campaign.replace("node-1", "node-2")
    assert run(campaign) + run(rival) == [OK, None]
    cluster.run(TTL_MS)
    assert run(rival) + run("DELIFEQ leader node-2") == [OK, 1]
    _, events = read_events(run, observe, cursor)
    seen = [(op, value) for op, _, value in events]
    assert seen == [(b"set", b"node-1"), (b"expired", None), (b"set", b"node-2"), (b"del", None)]


@pytest.mark.usefixtures("cursor")
def test_observer_sees_a_paused_leader_lose_the_election(recipes, client, cluster):
    leaders, tokens = recipes.observe(client), []
    seen = [next(leaders)]

    def pause(token):
        tokens.append(token)
        seen.append(next(leaders))
        client.pexpire("{leader}.0", TTL_MS)  # A renewal is no news.
        cluster.run(TTL_MS // 2)
        seen.append(next(leaders))

    for name in ("a", "b"):
        with pytest.raises(NotHeldError):
            recipes.campaign(client, name, pause)
    assert seen == [None, b"a", None, b"b", None]
    assert tokens[0] < tokens[1]


def test_instance_is_listed_until_it_stops_or_falls_silent(recipes, run, client, cluster, cursor):
    (register,) = commands("Service registration")
    assert run(register) == [1, [b"10.0.0.5:80"]]
    listed = []

    def wait(seconds):
        cluster.run(int(1000 * seconds))
        listed.append(sorted(client.hkeys("services:api")))

    recipes.register(client, "api", "live:80", SimpleNamespace(is_set=lambda: len(listed) == 4, wait=wait))
    assert listed == [[b"10.0.0.5:80", b"live:80"]] * 2 + [[b"live:80"]] * 2
    assert not client.exists("services:api")
    _, events = read_events(run, "COMITY.CHANGES default CURSOR", cursor)
    assert (b"hexpired", b"services:api", None) in events


def test_compare_and_set_commands_succeed_once(run):
    (block,) = commands("Compare-and-set")
    assert run(block) == [OK, OK]
    assert run(block + "GET replicas") == [None, None, b"5"]


def test_update_tries_again_after_any_write(recipes, client):
    seen, interfering = [], [7, 3]

    def add_one(value):
        seen.append(int(value))
        if interfering:
            client.set("replicas", interfering.pop())
        return int(value) + 1

    client.set("replicas", 3)
    recipes.update(client, "replicas", add_one)
    assert (seen, client.get("replicas")) == ([3, 3, 7], b"8")
