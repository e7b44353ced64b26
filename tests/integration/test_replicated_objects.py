"""Replicated objects on real stores: one process, a server, and embedded peers that come and go."""

import asyncio
import copy
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from tests.support.real_nodes import running_node
from tests.support.tiers import soak_except
from tests.support.waiting import until

import comity
from comity.blocks import (
    ClusterDecisionLog,
    CommandError,
    CopyStoppedError,
    IndeterminateError,
    ReplicatedObject,
    read_only,
)
from comity.chaos.ports import free_ports
from comity.server.embedded import store as embedded
from comity.server.errors import SettingsError, StartError
from comity.server.pki_dir import create_pki_directory

pytestmark = pytest.mark.no_processes


class Counter:
    def __init__(self):
        self.value = 0

    def add(self, amount):
        self.value += amount
        return self.value

    @read_only
    def get(self):
        return self.value


def addresses(count):
    return {node: f"127.0.0.1:{port}" for node, port in enumerate(free_ports(count), 1)}


def test_threads_and_tasks_share_a_copy_that_survives_a_restart(tmp_path):
    async def add_from_tasks(counter):
        return await asyncio.gather(*(counter.acall(Counter.add, 1) for _ in range(100)))

    with comity.open(tmp_path) as store, ThreadPoolExecutor(8) as pool:
        counter = ReplicatedObject(Counter, store)
        results = [*pool.map(counter.proxy.add, [1] * 100), *asyncio.run(add_from_tasks(counter))]
        assert sorted(results) == list(range(1, 201))
    with pytest.raises(CopyStoppedError, match="store is closed"):
        counter.proxy.add(1)
    with comity.open(tmp_path) as store, ReplicatedObject(Counter, store, create=False) as proxy:
        assert proxy.get() == 200
    with pytest.raises(CopyStoppedError, match="it was closed"):
        proxy.get()
    until("the threads end", lambda: all(each.name != "comity-replicated" for each in threading.enumerate()))


def test_task_gets_an_exception_that_an_asyncio_future_cannot_hold(tmp_path):
    class Empty:
        def first(self):
            return next(iter(()))

    with comity.open(tmp_path, engine="memory") as store, pytest.raises(RuntimeError, match="StopIteration"):
        asyncio.run(asyncio.wait_for(ReplicatedObject(Empty, store).acall(Empty.first), 10))


def test_copy_goes_on_after_the_node_disconnects_its_session(tmp_path):
    with comity.open(tmp_path, engine="memory") as store, ReplicatedObject(Counter, store) as counter:
        assert counter.add(1) == 1
        assert store.execute("CLIENT", "KILL", "TYPE", "normal") == 1
        assert counter.add(1) == 2


def test_wrong_arguments_are_rejected_at_once(tmp_path):
    with comity.open(tmp_path, engine="memory") as store:
        for arguments in [(store, Counter), (Counter(), store), (Counter, "data"), (Counter, store, 1)]:
            with pytest.raises(TypeError):
                ReplicatedObject(*arguments)
        with pytest.raises(ValueError, match="timeout_s"):
            ReplicatedObject(Counter, store, timeout_s=float("nan"))
        counter = ReplicatedObject(Counter, store)
        with pytest.raises(TypeError, match=r"Counter\.NAME"):
            counter.submit(counter.proxy.add, 1)
        with pytest.raises(TypeError, match="cannot be copied"):
            copy.deepcopy(counter.proxy)
        assert repr(counter) == "<ReplicatedObject 'replicated:Counter' of Counter>"


@pytest.mark.processes
def test_clients_of_a_server_share_an_object_until_it_is_flushed(tmp_path):
    with running_node(tmp_path) as node, ExitStack() as stack:
        node.start().ready()
        clients = [
            stack.enter_context(comity.Client("127.0.0.1", node.port, **options))
            for options in ({"protocol": 2}, {"protocol": 3, "decode_responses": True, "level": "eventual"})
        ]
        first, second = (stack.enter_context(ReplicatedObject(Counter, each)) for each in clients)
        assert (first.add(1), second.add(2), first.get()) == (1, 3, 3)
        commands = "+comity.at +comity.lastid +xadd +xrange +xtrim +eval +exists +@connection"
        clients[0].execute_command("ACL", "SETUSER", "app", "on", ">secret", "~mine", *commands.split())
        app = stack.enter_context(comity.Client("127.0.0.1", node.port, username="app", password="secret"))
        restricted = ReplicatedObject(Counter, app, "mine")
        assert stack.enter_context(restricted).add(1) == 1
        restricted.snapshot()
        clients[0].execute_command("ACL", "SETUSER", "app", "-eval")  # Only its creation needs a script.
        oldest = clients[0].xrange("mine", count=1)
        for total in (2, 3, 4):
            assert restricted.proxy.add(1) == total
            restricted.snapshot()
        assert clients[0].xrange("mine", count=1) != oldest
        clients[0].flushall()
        with pytest.raises(CopyStoppedError, match="was deleted"):
            second.add(1)
        clients[0].config_set(":db1:maxmemory-policy", "allkeys-lru")
        cache = stack.enter_context(comity.Client("127.0.0.1", node.port, db=1))
        with pytest.raises(CopyStoppedError, match="not evict"):
            ReplicatedObject(Counter, cache).proxy.add(1)
        for client in clients:
            assert ClusterDecisionLog(client, "decisions").id


@pytest.mark.parametrize("is_secure", soak_except([False, True], True))
def test_failed_peer_is_replaced_from_a_follower(tmp_path, is_secure):
    peers = addresses(4)
    if is_secure:
        create_pki_directory(tmp_path / "pki", "comity", {node: ["127.0.0.1"] for node in peers})

    with ExitStack() as stack:

        def start(node, members, **settings):
            secrets = str(tmp_path / "pki" / f"node-{node}") if is_secure else ""
            known = {each: peers[each] for each in members}
            store = comity.open(tmp_path / str(node), node=node, peers=known, secrets=secrets, **settings)
            return stack.enter_context(store)

        stores = {node: start(node, (1, 2, 3)) for node in (1, 2, 3)}
        counters = {node: ReplicatedObject(Counter, store).proxy for node, store in stores.items()}
        assert [counter.add(1) for counter in counters.values()] == [1, 2, 3]
        stores.pop(3).close()
        assert counters[1].add(1) == 4
        follower = next(
            each for each in stores.values() if not each.node.driver.host.metadata_group.is_leader
        )
        follower.remove_peer(3)
        token = follower.execute("COMITY.TOKEN", "INVITE", 4).decode() if is_secure else ""
        with pytest.raises(IndeterminateError, match="not complete"):
            follower.add_peer(4, peers[4], timeout_s=1)
        new = start(4, (1, 2, 4), joining=True, join_token=token)
        for _ in range(2):
            follower.add_peer(4, peers[4])
        assert sorted(follower.peers()) == [1, 2, 4]
        stores[1].close()
        assert ReplicatedObject(Counter, new).proxy.add(1) == 5


def test_peer_that_is_alone_opens_and_reports_calls_as_not_done(tmp_path, monkeypatch):
    monkeypatch.setattr(embedded, "EARLY_COMMAND_WAIT_S", 0.05)
    with comity.open(tmp_path, node=1, peers=addresses(3)) as store:
        with pytest.raises(CommandError, match="LOADING"):
            store.set("a", 1)
        with pytest.raises(comity.NotDoneError):
            ReplicatedObject(Counter, store, timeout_s=0.2).proxy.add(1)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"node": 1, "peers": ["192.0.2.1:7101"]}, "TLS is not required"),
        ({"peers": ["127.0.0.1:1"]}, "node must be"),
        ({"node": 1, "peers": "127.0.0.1:1"}, "must be a list"),
        ({"node": 1, "peers": ["127.0.0.1:1"] * 2}, "twice"),
    ],
)
def test_unsafe_or_wrong_peers_are_rejected_before_the_node_starts(tmp_path, settings, message):
    with pytest.raises(SettingsError, match=message):
        comity.open(tmp_path / "data", **settings)
    assert not (tmp_path / "data").exists()


def test_directory_of_a_single_node_cannot_take_peers(tmp_path):
    comity.open(tmp_path).close()
    with pytest.raises(StartError, match="created without peers"):
        comity.open(tmp_path, node=1, peers=addresses(3))
