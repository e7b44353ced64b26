"""Programs that fork, for test_forks.py. Each child exits through the interpreter, as a web worker does."""

import asyncio
import os
import signal
import socket
import sys
import time
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace

import pytest

import comity
from comity import blocks

PATIENCE_S = 60


class Tally:
    value = 0

    def add(self):
        self.value += 1
        return self.value


def fork(work):
    if (child := os.fork()) == 0:
        signal.alarm(PATIENCE_S)
        work()
        sys.exit()  # This leaves the parent's `with` blocks too.
    return child


def join(*children):
    codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    assert not any(codes), codes


def refuse(*calls):
    for call in calls:
        with pytest.raises(RuntimeError, match="fork"):
            call()


@contextmanager
def idle_child():
    child = fork(signal.pause)
    try:
        yield
    finally:
        os.kill(child, signal.SIGKILL)


def inherited_store_raises_and_the_parent_goes_on(port):
    def child():
        refuse(
            lambda: store.get("key"),
            lambda: asyncio.run(store.aexecute("PING")),
            lambda: store.execute_many([("PING",)], atomic=True),
            lambda: session.execute("PING"),
            lambda: next(store.changes()),
            lambda: store.transact(lambda transaction: transaction.get("key")),
            lambda: blocks.ReplicatedObject(Tally, store).value,
            lambda: tally.add(),  # noqa: PLW0108
            lambda: tally.value,
            store.peers,
        )
        assert plain.incr("key") == 2
        with pytest.raises(Exception, match=r"in use.*comity\.Client"):
            comity.open("data")

    with (
        comity.open("data") as store,
        store.session() as session,
        blocks.ReplicatedObject(Tally, store) as tally,
        store.redis() as plain,
    ):
        assert plain.incr("key") == tally.add() == 1
        join(fork(child))
        assert (plain.incr("key"), tally.add(), session.execute("GET", "key")) == (3, 2, b"3")
    with comity.open("data") as store:
        assert store.get("key") == b"3"


def child_opens_a_store_of_its_own(port):
    def count(then=bool):
        with comity.open("own") as own:
            own.incr("key")
        then()

    with comity.open("data"):
        join(fork(lambda: count(lambda: join(fork(count)))))
        assert os.waitstatus_to_exitcode(os.waitpid(fork(lambda: sys.exit(7)), 0)[1]) == 7
    with comity.open("own") as own:
        assert own.get("key") == b"2"


def store_refuses_the_queues_of_gevent(port):
    import gevent.monkey

    gevent.monkey.patch_all(thread=False)
    with pytest.raises(Exception, match=r"gevent.*comity\.Client"):
        comity.open("data")


def child_keeps_no_lock_or_socket(port):
    def open_both():
        return comity.open("data", node=1, peers=[f"127.0.0.1:{port}"]), blocks.FileDecisionLog("log")

    def take_over():
        ours.close()
        assert theirs.recv(1) == b""
        while os.getppid() == parent:
            time.sleep(0.01)
        with suppress(ConnectionResetError):
            assert connection.recv(1) == b""
        store, log = open_both()
        with store, log:
            assert store.get("key") == b"1"
        print("done")

    store, log = open_both()
    with idle_child():
        log.close()
        log = blocks.FileDecisionLog("log")
        store.close()
        log.close()
        store, log = open_both()
    connection = socket.create_connection(("127.0.0.1", port))
    store.incr("key")
    parent, (ours, theirs) = os.getpid(), socket.socketpair()
    fork(take_over)
    os._exit(0)  # As in a crash, nothing is closed.


def clients_have_their_own_connections_and_request_ids(port):
    async def count():
        for _ in range(10):
            for client in blocking:
                client.incr("count")
            for client in asynchronous:
                await client.incr("count")

    async def count_and_close():
        await count()
        for client in asynchronous:
            await client.aclose()

    kinds = [{"host": "127.0.0.1", "port": port, "single_connection_client": each} for each in (False, True)]
    blocking = [comity.Client(**kind) for kind in kinds]
    asynchronous = [comity.AsyncClient(**kind) for kind in kinds]
    loop = asyncio.new_event_loop()
    loop.run_until_complete(count())
    join(*[fork(lambda: asyncio.run(count_and_close())) for _ in range(2)])
    loop.run_until_complete(count_and_close())
    assert blocking[0].get("count") == b"160"


def child_neither_holds_nor_ends_what_the_parent_holds(port):
    def child():
        assert (lock.held, election.is_leader) == (False, False)
        assert not lock.acquire(timeout_s=0)
        refuse(lambda: tally.add(), lambda: tally.value)  # noqa: PLW0108
        with pytest.raises(RuntimeError, match="this process"):
            election.wait_until_elected()
        with blocks.ReplicatedObject(Tally, client) as own:
            assert own.add() == 2

    client = comity.Client("127.0.0.1", port)
    lock, election = blocks.Lock(client, "lock", lease_s=60), blocks.Election(client, "lead", lease_s=60)
    with lock, election, blocks.ReplicatedObject(Tally, client) as tally:
        token = election.wait_until_elected()
        assert tally.add() == 1
        join(fork(child))
        assert (len(lock.holders()), election.leader().token, tally.add()) == (1, token, 3)


def preloaded_client_works_under_gevent(port):
    def child():
        import gevent.monkey

        gevent.monkey.patch_all()
        with pytest.raises(Exception, match=r"gevent.*comity\.Client"):
            comity.open("data")

        def at_once(work):
            return sorted(each.get() for each in [gevent.spawn(work) for _ in range(5)])

        def count_under_lock():
            with blocks.Lock(client, "green-lock"), pool.connection():
                value = int(client.get("green"))
                client.set("green", value + 1)
                return value

        assert at_once(lambda: client.incr("green")) == [1, 2, 3, 4, 5]
        assert at_once(lambda: single.incr("green")) == [6, 7, 8, 9, 10]
        assert at_once(count_under_lock) == [10, 11, 12, 13, 14]
        with blocks.ReplicatedObject(Tally, client, "green-tally") as tally:
            assert at_once(tally.add) == [1, 2, 3, 4, 5]
        with blocks.Election(client, "green-lead") as election:
            assert election.wait_until_elected()
        with blocks.Group(client, "green-group", "a"), blocks.Group(client, "green-group", "b") as group:
            assert group.wait_until(lambda members: set(members) == {"a", "b"})

        from comity.client.verifier import Verifier

        quorum = SimpleNamespace(run=lambda: asyncio.sleep(PATIENCE_S))
        with closing(Verifier(quorum)), pytest.raises(RuntimeError, match="gevent"):
            Verifier(quorum)

    client = comity.Client("127.0.0.1", port)
    single = comity.Client("127.0.0.1", port, single_connection_client=True)
    pool = blocks.ConnectionPool(socket.socket, max_connections=1)
    client.ping()
    join(fork(child))


if __name__ == "__main__":
    signal.alarm(2 * PATIENCE_S)
    globals()[sys.argv[1]](int(sys.argv[2]))
    print("done")
