"""Simulated sockets between processes: names, addresses, faults, sharing and what stays refused."""

import asyncio
import errno
import os
import select
import selectors
import socket
import ssl
import threading
import time
from contextlib import suppress

import httpx
import pytest

from comity.blocks import SimulatedCluster
from comity.blocks.programs.net.endpoints import IDLE_S, INTERVAL_S, PROBES


def run(main, **options):
    cluster = SimulatedCluster(1, seed=1)
    return cluster.run_async(main(cluster), **options)


def in_process(function):
    async def main(cluster):
        return await cluster.start(function, name="alone")

    return run(main)


def tell_peers():
    """Send each client its own address and name, and keep its connection."""
    with socket.create_server(("", 80)) as listener:
        clients = []
        while True:
            client, (ip, _) = listener.accept()
            clients.append(client)
            client.sendall(f"{ip} {socket.gethostbyaddr(ip)[0]}\n".encode())


async def start_server(cluster):
    server = cluster.start(tell_peers, name="Api")
    await asyncio.sleep(0.1)
    return server


def connect(host="api", timeout_s=None):
    sock = socket.create_connection((host, 80), timeout_s)
    with sock.makefile() as file:
        return sock, file.readline().split()


def test_processes_reach_each_other_by_name_or_address():
    def call():
        own = [socket.gethostbyname(socket.gethostname()), "caller"]
        ip = socket.gethostbyname("Api")
        for host in ("Api", "api", b"api", ip):
            sock, told = connect(host)
            assert (told, sock.getsockname()[0], sock.getpeername()) == (own, own[0], (ip, 80))
        with pytest.raises(ConnectionRefusedError, match="caller:80"):
            connect("localhost")
        with pytest.raises(socket.gaierror, match="no host 'nobody'"):
            connect("nobody")
        with pytest.raises(OSError, match="cannot listen on"):
            socket.socket().bind((ip, 80))
        return {own[0], ip, socket.gethostbyname("node1"), socket.gethostbyname("main")}

    async def main(cluster):
        await start_server(cluster)
        return await cluster.start(call, name="caller")

    assert len(run(main)) == 4


def test_node_answers_at_its_address_and_shows_that_of_its_client():
    def ask():
        with socket.create_connection((socket.gethostbyname("node1"), 6379)) as sock:
            sock.sendall(b"CLIENT INFO\r\n")
            lines = sock.makefile()
            lines.readline()
            return "addr={}:{} ".format(*sock.getsockname()) in lines.readline()

    assert in_process(ask)


def test_connect_to_a_process_that_is_cut_off_times_out():
    def call():
        waits = []
        for timeout_s in (3, None):
            start_s = time.monotonic()
            with pytest.raises(TimeoutError):
                connect(timeout_s=timeout_s)
            waits.append(round(time.monotonic() - start_s))
        return waits

    async def main(cluster):
        (await start_server(cluster)).cut_off()
        return await cluster.start(call)

    assert run(main) == [3, 127]


def test_kill_closes_connections_and_frees_the_port():
    async def main(cluster):
        server = await start_server(cluster)
        reading = cluster.start(lambda: connect()[0].recv(1))
        await asyncio.sleep(1)
        server.restart()
        assert await reading == b""
        await asyncio.sleep(1)
        assert (await cluster.start(connect, name="later"))[1][1] == "later"

    run(main)


@pytest.mark.parametrize("when", ["before connect", "after connect"])
def test_keep_alive_ends_a_half_open_connection(when):
    def keep_alive(sock):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in ((IDLE_S, 10), (INTERVAL_S, 2), (PROBES, 3)):
            sock.setsockopt(*option, value)

    def read():
        sock = socket.socket()
        steps = [lambda: keep_alive(sock), lambda: sock.connect(("api", 80))]
        for step in steps if when == "before connect" else reversed(steps):
            step()
        start_s = time.monotonic()
        with pytest.raises(TimeoutError) as caught:
            sock.makefile().read()
        return caught.value.errno, round(time.monotonic() - start_s)

    async def main(cluster):
        server, reader = await start_server(cluster), cluster.start(read)
        await asyncio.sleep(1)
        server.cut_power()
        return await reader

    assert run(main, timeout_s=60) == (errno.ETIMEDOUT, 16)


def test_thread_that_uses_the_connection_of_another_process_fails_the_run():
    async def main(cluster):
        await start_server(cluster)
        shared = []
        cluster.start(lambda: (shared.extend(connect()), time.sleep(9)), name="owner")
        await asyncio.sleep(1)
        await asyncio.get_running_loop().sock_sendall(shared[0], b"a task may")
        await cluster.start(shared[0].sendall, b"x", name="guest")

    with pytest.raises(RuntimeError, match=r"guest shares a connection with process owner.*by name"):
        run(main)


def test_socket_of_an_earlier_run_looks_closed_by_its_peer():
    """So the pool of a module's client replaces it."""

    async def main(cluster):
        await start_server(cluster)
        return await cluster.start(connect)

    def reuse():
        _same_numbers = [socket.socketpair() for _ in range(5)]
        assert select.select([old], [], [], 0)[0] == [old]
        assert old.recv(1) == b""
        with pytest.raises(BrokenPipeError):
            old.send(b"x")
        with pytest.raises(OSError, match="Bad file descriptor"):
            old.connect(("node1", 6379))

    old, _ = run(main)
    in_process(reuse)


def test_sockets_and_selectors_have_no_real_descriptor():
    def count():
        before = os.listdir("/dev/fd")
        _kept = socket.create_server(("", 80)), socket.socketpair(), selectors.DefaultSelector()
        return len(os.listdir("/dev/fd")) - len(before)

    attributes = [dict(vars(each)) for each in (socket.socket, selectors.DefaultSelector)]
    assert in_process(count) == 0
    assert [dict(vars(each)) for each in (socket.socket, selectors.DefaultSelector)] == attributes


def test_udp_socket_tells_the_own_address_and_ipv6_is_missing():
    def look():
        with pytest.raises(OSError, match="only IPv4"):
            socket.socket(socket.AF_INET6)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(("node1", 1))
            return probe.getsockname()[0] == socket.gethostbyname("alone")

    assert in_process(look)


def test_poll_reports_a_reset_without_being_asked():
    def watch():
        near, far = socket.socketpair()
        (poll := select.poll()).register(near, 0)
        far.close()
        seen = [poll.poll(1000)]
        near.send(b"x")
        seen.append(poll.poll(1000))
        near.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return [[events for _, events in each] for each in (*seen, poll.poll(1000))]

    assert in_process(watch) == [[], [select.POLLERR | select.POLLHUP], [select.POLLHUP]]


def test_tls_in_memory_works():
    async def main(_):
        outgoing = ssl.MemoryBIO()
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, False, "api")
        with pytest.raises(ssl.SSLWantReadError):
            client.do_handshake()
        return outgoing.read(1)

    assert run(main) == b"\x16"


@pytest.mark.parametrize("way", ["select", "selector"])
def test_coroutine_waits_in_real_time_for_a_socket_from_before_the_run(way):
    async def main(cluster):
        start_s = cluster.now_s
        if way == "select":
            ready = select.select([near], [], [], 30)[0]
        else:
            with selectors.DefaultSelector() as selector:
                selector.register(near, selectors.EVENT_READ)
                ready = selector.select(30)
        return len(ready), cluster.now_s - start_s

    near, far = socket.socketpair()
    with near, far:
        cluster = SimulatedCluster(1)
        (answer := threading.Timer(0.5, far.send, [b"x"])).start()
        result = cluster.run_async(main(cluster))
        answer.join()
    assert result == (1, 0)


async def connect_by_udp():
    await asyncio.get_running_loop().sock_connect(socket.socket(type=socket.SOCK_DGRAM), ("node1", 6379))


REFUSED = {
    "UDP": lambda: socket.socket(type=socket.SOCK_DGRAM).bind(("", 53)),
    "Unix": lambda: socket.socket(socket.AF_UNIX),
    "TLS": lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(socket.socket(), server_hostname="x"),
    "TLS of httpx": lambda: asyncio.run(httpx.AsyncClient(trust_env=False).get("https://node1:6379")),
    "UDP on the loop": lambda: asyncio.run(connect_by_udp()),
}
if hasattr(select, "epoll"):
    REFUSED["epoll"] = lambda: select.epoll().register(socket.socket(), select.EPOLLET)


@pytest.mark.parametrize("kind", REFUSED)
def test_other_protocol_fails_the_run_even_if_it_is_caught(kind):
    def call():
        with suppress(Exception):
            REFUSED[kind]()

    with pytest.raises(RuntimeError, match=f"{kind.split()[0]}.* cannot be simulated"):
        in_process(call)
