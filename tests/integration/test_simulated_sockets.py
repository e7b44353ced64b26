"""Small programs give the same result with simulated sockets as with real ones over loopback."""

import asyncio
import errno
import http.client
import inspect
import io
import os
import select
import selectors
import socket
import socketserver
import struct
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from comity.blocks import SimulatedCluster

pytestmark = [
    pytest.mark.no_processes,
    pytest.mark.skipif(sys.platform != "linux", reason="the simulation follows Linux's TCP"),
]

HUGE = bytes(range(256)) * 64_000
"""More than the buffers of a real connection hold."""
BRIEF_S = 0.02
PROGRAMS = []


def program(function):
    PROGRAMS.append(function)
    return function


def attempt(call, *args):
    try:
        return call(*args)
    except (OSError, ValueError, TypeError, OverflowError, KeyError) as error:
        return type(error).__name__, errno.errorcode.get(getattr(error, "errno", None))


def until_readable(sock):
    assert select.select([sock], [], [], 30)[0]


def read_all(sock):
    return b"".join(iter(lambda: sock.recv(1 << 20), b""))


class Kit(ExitStack):
    """Makes sockets and threads that end with the program."""

    def socket(self):
        return self.enter_context(socket.socket())

    def listener(self):
        return self.enter_context(socket.create_server(("127.0.0.1", 0)))

    def pair(self):
        listener = self.listener()
        client = self.enter_context(socket.create_connection(listener.getsockname()))
        return client, self.enter_context(listener.accept()[0])

    def closed_address(self):
        (bound := self.socket()).bind(("127.0.0.1", 0))
        return bound.getsockname()

    def spawn(self, *call):
        pool = ThreadPoolExecutor(1)
        self.callback(pool.shutdown, wait=False)
        return pool.submit(*call)

    def serve(self, server):
        self.enter_context(server)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        self.callback(server.shutdown)
        return server.server_address


@program
def addresses_of_both_ends(kit):
    client, server = kit.pair()
    agree = client.getsockname() == server.getpeername(), client.getpeername() == server.getsockname()
    return agree, client.family, client.type, isinstance(client, socket.socket), kit.socket().getsockname()


@program
def calls_on_a_fresh_socket(kit):
    sock = kit.socket()
    calls = (sock.recv, 1), (sock.send, b"x"), (sock.getpeername,), (sock.shutdown, 2), (sock.accept,)
    return [attempt(*call) for call in calls]


@program
def calls_on_a_closed_socket(kit):
    sock, _ = kit.pair()
    sock.close()
    calls = (sock.recv, 1), (sock.send, b"x"), (sock.getsockname,), (sock.fileno,), (sock.close,)
    return [attempt(*call) for call in calls], attempt(select.select, [sock], [], [], 0)


@program
def bad_arguments(kit):
    (sock, _), fresh = kit.pair(), kit.socket()
    calls = [(sock.recv, -1), (sock.send, "text"), (sock.settimeout, -1), (sock.recv_into, bytearray(1), 2)]
    calls += [(fresh.connect, "127.0.0.1"), (fresh.bind, ("127.0.0.1", 70_000)), (sock.makefile, "a")]
    calls += [(select.select, [], [], [], -1), (select.select, ["x"], [], [], 0), (sock.recv, 0)]
    return [attempt(*call) for call in calls]


@program
def port_is_taken_until_its_socket_closes(kit):
    address = (first := kit.listener()).getsockname()
    seen = attempt(kit.socket().bind, address), attempt(first.bind, ("127.0.0.1", 0))
    first.close()
    return seen, attempt(kit.socket().bind, address)


@program
def refused_and_repeated_connections(kit):
    address, (client, _) = kit.closed_address(), kit.pair()
    refusals = attempt(kit.socket().connect, address), kit.socket().connect_ex(address)
    return refusals, attempt(client.connect, address)


@program
def connecting_without_blocking(kit):
    seen = []
    for address in (kit.listener().getsockname(), kit.closed_address()):
        (sock := kit.socket()).setblocking(False)
        seen += [sock.connect_ex(address), select.select([], [sock], [], 30)[1] == [sock]]
        seen += [sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for _ in range(2)]
    return seen


@program
def timeouts(kit):
    (sock, _), listener, seen = kit.pair(), kit.listener(), []
    for timeout_s in (0, BRIEF_S):
        sock.settimeout(timeout_s), listener.settimeout(timeout_s)
        start_s = time.monotonic()
        seen += [attempt(sock.recv, 1), attempt(listener.accept), sock.gettimeout(), sock.getblocking()]
        seen.append(time.monotonic() - start_s >= 1.9 * timeout_s)
    return seen


@program
def flags_of_recv(kit):
    client, server = kit.pair()
    early = attempt(server.recv, 1, socket.MSG_DONTWAIT)
    client.sendall(b"a")
    peeked = server.recv(5, socket.MSG_PEEK)
    whole = kit.spawn(server.recv, 3, socket.MSG_WAITALL)
    client.sendmsg([b"b", b"cd"])
    return early, peeked, whole.result(), server.recv_into(buffer := bytearray(4)), buffer


@program
def send_blocks_until_the_peer_reads(kit):
    client, server = kit.pair()
    sending = kit.spawn(client.send, HUGE)
    blocked = attempt(sending.result, BRIEF_S)
    return blocked, server.recv(len(HUGE), socket.MSG_WAITALL) == HUGE, sending.result()


@program
def send_to_a_peer_that_never_reads(kit):
    client, _ = kit.pair()
    client.settimeout(BRIEF_S)
    seen = [0 < client.send(HUGE) < len(HUGE), attempt(client.sendall, HUGE)]
    client.setblocking(False)
    return seen, attempt(client.sendall, HUGE), select.select([], [client], [], 0)


@program
def blocked_send_fails_when_the_peer_closes(kit):
    client, server = kit.pair()
    sending = kit.spawn(client.sendall, HUGE)
    until_readable(server)
    server.close()
    return isinstance(sending.exception(), ConnectionError)


@program
def half_close(kit):
    client, server = kit.pair()
    client.sendall(b"question")
    client.shutdown(socket.SHUT_WR)
    server.sendall(read_all(server).upper())
    server.close()
    return attempt(client.send, b"x"), read_all(client), client.recv(1)


@program
def closing_with_unread_bytes_resets(kit):
    client, server = kit.pair()
    client.sendall(b"x")
    until_readable(server)
    server.close()
    return attempt(client.recv, 1), attempt(client.recv, 1), attempt(client.send, b"x")


@program
def linger_of_zero_resets(kit):
    client, server = kit.pair()
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    return attempt(client.recv, 1)


@program
def closing_a_listener_resets_its_queue(kit):
    listener = kit.listener()
    (client := kit.socket()).connect(listener.getsockname())
    until_readable(listener)
    listener.close()
    return attempt(client.recv, 1)


@program
def shutdown_wakes_a_reader_and_an_acceptor(kit):
    (sock, _), listener = kit.pair(), kit.listener()
    waits = kit.spawn(sock.recv, 1), kit.spawn(attempt, listener.accept)
    blocked = attempt(waits[1].result, BRIEF_S)
    sock.shutdown(socket.SHUT_RDWR), listener.shutdown(socket.SHUT_RDWR)
    return blocked, [each.result() for each in waits]


@program
def close_does_not_wake_a_reader(kit):
    client, server = kit.pair()
    reading = kit.spawn(attempt, server.recv, 2, socket.MSG_WAITALL)
    client.send(b"a")
    while select.select([server], [], [], BRIEF_S)[0]:  # Until the reader has begun.
        time.sleep(0.001)
    server.close()
    blocked = attempt(reading.result, BRIEF_S)
    client.send(b"b")
    return blocked, reading.result(), client.recv(1)


@program
def files_outlive_their_socket(kit):
    client, server = kit.pair()
    with client.makefile("w", encoding="utf-8") as out, server.makefile("rb") as lines:
        client.close()
        out.write("é\ntwo\n")
        out.close()
        return list(lines), client.fileno(), attempt(lines.raw.write, b"x")


@program
def file_is_useless_after_a_timeout(kit):
    sock, _ = kit.pair()
    sock.settimeout(BRIEF_S)
    with sock.makefile("rb") as file:
        return attempt(file.readline), attempt(file.readline)


@program
def copies_keep_a_connection_open(kit):
    client, server = kit.pair()
    copy = socket.fromfd(client.fileno(), socket.AF_INET, socket.SOCK_STREAM)
    with socket.socket(fileno=copy.detach()) as moved, client.dup() as second:
        client.close()
        moved.sendall(b"a"), second.sendfile(io.BytesIO(b"xbcx"), 1, 2)
    return read_all(server), copy.fileno()


@program
def options_are_kept_and_inherited(kit):
    listener, option = kit.listener(), (socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    listener.setsockopt(*option, 1)
    (client := kit.socket()).connect(listener.getsockname())
    with listener.accept()[0] as server:
        return client.getsockopt(*option), server.getsockopt(*option), server.getsockopt(*option, 4)


@program
def subclass_keeps_its_methods(kit):
    class Loud(socket.socket):
        def __init__(self, suffix):
            super().__init__()
            self.suffix = suffix

        def sendall(self, data):
            super().sendall(data + self.suffix)

    with Loud(b"!") as client:
        client.connect((listener := kit.listener()).getsockname())
        client.sendall(b"hi")
    return read_all(kit.enter_context(listener.accept()[0]))


@program
def socketpair_with_select_and_poll(kit):
    one, other = map(kit.enter_context, socket.socketpair())
    (poll := select.poll()).register(other, select.POLLIN)
    seen = [one.family, poll.poll(1), [len(each) for each in select.select([other], [other], [other], 0)]]
    one.send(b"x")
    seen.append(poll.poll() == [(other.fileno(), select.POLLIN)])
    poll.modify(other, select.POLLOUT)
    seen.append(poll.poll() == [(other.fileno(), select.POLLOUT)])
    return seen, attempt(poll.modify, one, 0), attempt(poll.unregister, one)


@program
def selectors_watch_sockets_and_a_real_pipe(kit):
    seen = []
    for kind in (selectors.DefaultSelector, selectors.PollSelector, selectors.SelectSelector):
        (client, server), (pipe_out, pipe_in), selector = kit.pair(), os.pipe(), kit.enter_context(kind())
        kit.callback(os.close, pipe_out), kit.callback(os.close, pipe_in)
        selector.register(server, selectors.EVENT_READ, "socket")
        selector.register(pipe_out, selectors.EVENT_READ, "pipe")
        seen.append(selector.select(0.001))
        for call in ((os.write, pipe_in, b"x"), (client.send, b"x")):
            kit.spawn(*call)
            ((key, events),) = selector.select()
            seen.append((key.data, events))
            selector.unregister(key.fileobj)
    return seen


@program
def busy_polling_ends(kit):
    client, server = kit.pair()
    server.setblocking(False)
    kit.spawn(client.send, b"x")
    while True:
        with suppress(BlockingIOError):
            return server.recv(1)


@program
def numeric_lookups(_):
    stream = {"family": socket.AF_INET, "type": socket.SOCK_STREAM}
    return (
        socket.getaddrinfo(b"127.0.0.1", "80", **stream),
        socket.getaddrinfo(None, 80, **stream, flags=socket.AI_PASSIVE),
        socket.getnameinfo(("127.0.0.1", 80), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV),
    )


@program
def socketserver_echoes(kit):
    class Echo(socketserver.StreamRequestHandler):
        def handle(self):
            self.wfile.write(self.rfile.readline().upper())

    with socket.create_connection(kit.serve(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo))) as sock:
        sock.sendall(b"hello\n")
        return read_all(sock)


@program
def urllib_and_http_client_call_http_server(kit):
    class Mirror(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response_only(200)
            self.send_header("Content-Length", len(body))
            self.end_headers()
            self.wfile.write(body)

    host, port = kit.serve(ThreadingHTTPServer(("127.0.0.1", 0), Mirror))
    opener, body = urllib.request.build_opener(urllib.request.ProxyHandler({})), HUGE[:1_000_000]
    seen = [kit.enter_context(opener.open(f"http://{host}:{port}/", body)).read() == body]
    kit.callback((kept := http.client.HTTPConnection(host, port)).close)
    for body in (b"one", b"two"):
        kept.request("POST", "/", body)
        seen.append(kept.getresponse().read())
    return seen


@program
async def sock_methods_of_the_loop(kit):
    loop, listener, client, refused = asyncio.get_running_loop(), kit.listener(), kit.socket(), kit.socket()
    for each in (listener, client, refused):
        each.setblocking(False)
    with pytest.raises(ConnectionRefusedError):
        await loop.sock_connect(refused, kit.closed_address())
    (server, address), _ = await asyncio.gather(
        loop.sock_accept(listener), loop.sock_connect(client, listener.getsockname())
    )
    with server:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(loop.sock_recv(server, 1), BRIEF_S)
        sending, data = asyncio.create_task(loop.sock_sendall(client, HUGE)), bytearray()
        seen = [address == client.getsockname(), len((await asyncio.wait([sending], timeout=BRIEF_S))[0])]
        while len(data) < len(HUGE):
            data += await loop.sock_recv(server, 1 << 20)
        await sending
        await loop.sock_sendfile(server, io.BytesIO(b"x"))
        return seen, data == HUGE, await loop.sock_recv_into(client, bytearray(5))


@program
async def reader_is_called_while_there_are_bytes(kit):
    loop, (client, server), seen = asyncio.get_running_loop(), kit.pair(), asyncio.Queue()

    def write_once():
        client.send(b"abc")
        loop.remove_writer(client)

    loop.add_reader(server, lambda: seen.put_nowait(server.recv(1)))
    loop.add_writer(client.fileno(), write_once)
    return [await seen.get() for _ in range(3)], loop.remove_reader(server), loop.remove_reader(server)


@program
async def streams_take_over_sockets_with_their_queues(kit):
    async def echo(reader, writer):
        writer.write(await reader.readline())
        writer.close()

    listener = kit.listener()
    (client := kit.socket()).connect(listener.getsockname())
    client.sendall(b"early\n")
    async with await asyncio.start_server(echo, sock=listener):
        reader, writer = await asyncio.open_connection(sock=client)
        shown = writer.get_extra_info("socket")
        seen = [shown.getpeername() == writer.get_extra_info("peername"), await reader.read()]
        writer.close()
        await writer.wait_closed()
    return seen, shown.fileno(), listener.fileno()


async def result_of(function):
    with Kit() as kit:
        return await function(kit)


def plain_result_of(function):
    with Kit() as kit:
        return function(kit)


def real_result_of(function):
    is_async = inspect.iscoroutinefunction(function)
    return asyncio.run(result_of(function)) if is_async else plain_result_of(function)


async def simulated_results(cluster):
    """Each program is a process of one simulation, because starting one costs more than a program."""
    results = {}
    for function in PROGRAMS:
        runner = result_of if inspect.iscoroutinefunction(function) else plain_result_of
        async with asyncio.timeout(60):
            results[function.__name__] = await cluster.start(runner, function)
    return results


def test_simulated_sockets_do_what_real_ones_do():
    real = {function.__name__: real_result_of(function) for function in PROGRAMS}
    for seed in (1, 2):
        cluster = SimulatedCluster(1, seed=seed)
        assert cluster.run_async(simulated_results(cluster)) == real
