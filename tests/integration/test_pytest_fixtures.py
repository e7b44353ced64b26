"""The fixtures for an application's tests, and the examples on their page."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import redis
from tests.support.waiting import until

import comity
from comity.server.errors import StartError
from comity.testing import Cluster, Store

PAGE = Path(__file__).parents[2] / "docs/developing/testing.md"
STORE_EXAMPLE, FAILOVER_EXAMPLE = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
OPTIONS = ("--disable-plugin-autoload", "-p", "comity.pytest_plugin", "-p", "no:cacheprovider")
UNTIDY_TESTS = r"""
import asyncio, socket
import comity, pytest
from comity.blocks import ReplicatedObject
from comity.client.leases import Lease

class Counter:
    value = 0
    def add(self):
        self.value += 1
        return self.value

QUESTIONS = ["KEYSPACE LIST", "INFO keyspace", "FUNCTION LIST", "ACL LIST", "CONFIG GET maxmemory-policy",
             "PUBSUB CHANNELS", "FT._LIST", "SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db"]
states, connections = [], []

def state(store):
    return store.execute_many(map(str.split, QUESTIONS))

def check_and_spoil(store, ending):
    states.append(state(store))
    assert states[-1] == states[0]
    while connections:
        with connections.pop() as old:
            while old.recv(1000):
                pass
    assert ReplicatedObject(Counter, store).proxy.add() == 1
    assert asyncio.run(store.aexecute("INCR", "count")) == 1
    with comity.connect(db=3) as client:
        assert client.incr("count") == 1
    store.create_keyspace("carts")
    store.execute("SCRIPT", "LOAD", "return 1")
    store.execute("FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() end)")
    store.execute_many(map(str.split, ["CONFIG SET maxmemory-policy allkeys-lru", "ACL SETUSER eve on",
                                       "FT.CREATE index PREFIX 1 doc: SCHEMA name TAG"]))
    for command in (b"PING\r\nBLPOP jobs 0\r\n", b"SUBSCRIBE news\r\n"):
        connections.append(socket.create_connection(("127.0.0.1", store.port), 30))
        connections[-1].sendall(command)
        assert connections[-1].recv(1000)
    assert all(new != old for new, old in zip(state(store), states[0]))
    store.close() if ending == "close" else store.execute(*ending.split())

endings = pytest.mark.parametrize("ending", ["ACL SETUSER default resetpass >secret", "PING", "close"])

@endings
def test_own_url(comity_store, ending):
    check_and_spoil(comity_store, ending)

@pytest.fixture(scope="session")
def application(comity_session_url):
    with comity.connect(comity_session_url, call_s=60) as client:
        yield client

@endings
def test_session_url(comity_store, application, ending):
    assert application.get("visits") is None
    check_and_spoil(comity_store, ending)

@pytest.mark.parametrize("turn", range(3))
def test_client_outlives_stores(comity_store, application, turn):
    assert application.incr("visits") == 1
    assert comity_store.get("visits") == b"1"
    assert Lease(application, "lock", lease_s=3600).acquire(0)
    comity_store.close()

def test_url_alone(application):
    assert application.ping()
"""


def is_listening(url):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(url.rpartition(":")[2]))) == 0


def test_store_is_empty_whatever_the_previous_test_left(pytester):
    pytester.makepyfile(test_untidy=UNTIDY_TESTS, test_page=STORE_EXAMPLE)
    pytester.runpytest_subprocess(*OPTIONS, timeout=300).assert_outcomes(passed=11)


def test_xdist_workers_have_stores_of_their_own(pytester):
    pytester.makepyfile(
        """
        import pathlib

        def test_counts(comity_store, comity_session_url):
            assert comity_store.execute("INCR", "count") == 1
            pathlib.Path(f"{comity_store.port}.port").touch()
        """
    )
    result = pytester.runpytest_subprocess(*OPTIONS, "-p", "xdist", "-n2", "--dist=each", timeout=300)
    result.assert_outcomes(passed=2)
    assert len(list(pytester.path.glob("*.port"))) == 2


@pytest.mark.parametrize("is_option", [True, False])
def test_plugin_loads_by_name_without_autoloading(pytester, is_option):
    name = "comity.pytest_plugin"
    pytester.makeconftest("" if is_option else f"pytest_plugins = [{name!r}]")
    pytester.makepyfile("def test_it(comity_history): comity_history.call('read', 0, 0, lambda: None)")
    options = ("-p", name) if is_option else ()
    result = pytester.runpytest_subprocess(
        "--disable-plugin-autoload", "--comity-save=kept", *options, timeout=300
    )
    result.assert_outcomes(passed=1)


def test_clients_of_a_closed_store_do_not_reach_the_next_one():
    with Store() as first:
        assert is_listening(first.url)
    with Store() as second:
        assert second.url != first.url
        assert not is_listening(first.url)


def test_store_rejects_a_port_in_use():
    with Store() as store, pytest.raises(StartError, match="cannot listen"):
        Store(port=store.port)


def test_unused_plugin_imports_nothing_else_of_comity():
    program = "import sys, comity.pytest_plugin; print(*(m for m in sys.modules if m.startswith('comity.')))"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert set(loaded) == {"comity.pytest_plugin", "comity.version"}


def test_pytest_does_not_recompile_comity(pytester):
    pytester.makeconftest("import comity.units")
    pytester.makepyfile(
        """
        import comity, sys

        def test_loaders():
            assert type(comity.units.__loader__).__name__ == "SourceFileLoader"
        """
    )
    pytester.makepyfile(like_wheel="import pytest; pytest.register_assert_rewrite('comity')")
    pytester.runpytest_subprocess("-p", "like_wheel", *OPTIONS, timeout=300).assert_outcomes(passed=1)


def test_failover_example_passes_and_leaves_only_logs(pytester):
    pytester.makepyfile(FAILOVER_EXAMPLE)
    pytester.runpytest_inprocess(*OPTIONS, "--basetemp=kept").assert_outcomes(passed=1)
    assert sorted(os.listdir("kept/comity0")) == ["node-1.log", "node-2.log", "node-3.log"]
    assert "COMITY_URL" not in os.environ


def test_cluster_keeps_its_data_when_all_nodes_restart_and_ignores_the_environment(monkeypatch):
    with Cluster() as cluster:
        with comity.connect(cluster.url, call_s=60) as client:
            client.set("key", "kept")
        for node in cluster.urls:
            cluster.kill(node)
        with pytest.raises(RuntimeError, match="most nodes are down"):
            cluster.leader()
        with pytest.raises(ValueError, match="not 0"):
            cluster.kill(0)
        cluster.restart(1)
        monkeypatch.setenv("COMITY_CONFIG", "missing.toml")
        monkeypatch.setenv("COMITY_CLUSTER", "production")
        cluster.restart(2)
        with redis.Redis.from_url(cluster.urls[2]) as client:
            assert until("a reply", lambda: client.get("key"), retry_on=redis.RedisError) == b"kept"
    assert not any(map(is_listening, cluster.urls.values()))
    with pytest.raises(RuntimeError, match="closed"):
        cluster.restart(1)


def test_nodes_stop_when_pytest_is_killed(pytester):
    pytester.makepyfile(
        """
        import os, pathlib

        def test_dies(comity_cluster):
            pathlib.Path("started").touch()
            os.kill(os.getpid(), 9)
        """
    )

    def have_exited():
        commands = (path.read_bytes() for path in Path("/proc").glob("[0-9]*/cmdline"))
        return not any(f"--data\0{pytester.path}/".encode() in command for command in commands)

    assert pytester.runpytest_subprocess(*OPTIONS, timeout=300).ret == -9
    assert Path("started").exists()
    until("the nodes exit", have_exited, 60, retry_on=OSError, pause_s=0.2)
