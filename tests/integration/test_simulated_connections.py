"""Small programs give the same result on the simulated loop as on asyncio's own over loopback."""

import asyncio
import socket
import struct
import sys

import pytest

from comity.blocks import SimulatedCluster

pytestmark = [
    pytest.mark.no_processes,
    pytest.mark.skipif(sys.platform != "linux", reason="the simulation follows Linux's TCP"),
]

HUGE = bytes(16_000_000)
"""More than the buffers of a real connection hold."""
PROGRAMS = []


def program(function):
    PROGRAMS.append(function)
    return function


async def settle():
    """Let all pending events happen. Programs ask what does not happen, so no condition ends the wait."""
    for _ in range(10):
        await asyncio.sleep(0.003)


async def outcome(awaitable):
    try:
        return await awaitable
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
        return type(error).__name__


def attempt(call, *args):
    try:
        return call(*args)
    except Exception as error:  # noqa: BLE001
        return type(error).__name__


async def blocks(awaitable):
    task = asyncio.ensure_future(outcome(awaitable))
    await settle()
    return "blocks" if task.cancel() else task.result()


class Recorder(asyncio.Protocol):
    stays_open = False

    def __init__(self):
        self.events, self.data, self.lost = [], bytearray(), asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.data += data

    def eof_received(self):
        self.events.append("eof")
        return self.stays_open

    def pause_writing(self):
        self.events.append("pause")

    def resume_writing(self):
        self.events.append("resume")

    def connection_lost(self, error):
        self.events.append(f"lost: {type(error).__name__}")
        self.lost.set()


class Lingerer(Recorder):
    stays_open = True


class Bench:
    """Creates connections, and keeps them until the program ends."""

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        self.errors, self.servers, self.transports, self.writers = [], [], [], []
        self.loop.set_exception_handler(lambda _, report: self.errors.append(repr(report.get("exception"))))

    async def listen(self, **options):
        accepted = asyncio.Queue()
        server = await asyncio.start_server(
            lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0, **options
        )
        self.servers.append(server)
        return server, server.sockets[0].getsockname()[1], accepted

    async def streams(self):
        _, port, accepted = await self.listen()
        ends = *await asyncio.open_connection("127.0.0.1", port), *await accepted.get()
        self.writers += ends[1::2]
        self.transports += [writer.transport for writer in ends[1::2]]
        return ends

    async def protocols(self, kind=Recorder, peer_kind=Recorder):
        peer = peer_kind()
        server = await self.loop.create_server(lambda: peer, "127.0.0.1", 0)
        self.servers.append(server)
        _, own = await self.loop.create_connection(kind, "127.0.0.1", server.sockets[0].getsockname()[1])
        await settle()
        self.transports += [own.transport, peer.transport]
        return own, peer

    async def reset(self, own, peer):
        """Let the peer close with unread bytes."""
        peer.pause_reading()
        own.write(b"unread")
        await settle()
        peer.close()
        await settle()


async def run(function):
    bench = Bench()
    try:
        async with asyncio.timeout(20):
            return repr((await function(bench), bench.errors))
    finally:
        for transport in bench.transports:
            attempt(transport.abort)  # Some versions of asyncio fail if a closing transport has flushed.
        for server in bench.servers:
            server.close()
        await asyncio.sleep(0)


# -- streams


@program
async def reads_to_the_end_after_the_peer_closes(bench):
    reader, writer, _, peer = await bench.streams()
    peer.write(b"bye")
    peer.close()
    return await reader.read(), reader.at_eof(), writer.is_closing(), await reader.read()


@program
async def reads_an_incomplete_message(bench):
    reader, _, _, peer = await bench.streams()
    peer.write(b"ab")
    peer.close()
    return await outcome(reader.readexactly(3))


@program
async def answers_after_a_half_close(bench):
    reader, writer, peer_reader, peer = await bench.streams()
    writer.write(b"ask")
    writer.write_eof()
    peer.write((await peer_reader.read()).upper())
    peer.close()
    return await reader.read(), attempt(writer.write, b"more"), attempt(writer.write_eof)


@program
async def reads_a_last_reply_after_one_write(bench):
    reader, writer, _, peer = await bench.streams()
    peer.write(b"bye")
    peer.close()
    await settle()
    writer.write(b"ping")
    await settle()
    return writer.is_closing(), await outcome(writer.drain()), await outcome(reader.read())


@program
async def writes_twice_after_the_peer_closes(bench):
    reader, writer, _, peer = await bench.streams()
    peer.write(b"bye")
    peer.close()
    results = []
    for _ in range(3):
        await settle()
        writer.write(b"ping")
        results.append((writer.is_closing(), await outcome(writer.drain())))
    return results, await outcome(reader.read()), await outcome(writer.wait_closed())


@program
async def half_closes_after_a_write_to_a_closed_peer(bench):
    _, writer, _, peer = await bench.streams()
    peer.close()
    await settle()
    writer.write(b"ping")
    await settle()
    return attempt(writer.write_eof)


@program
async def writes_after_its_own_close(bench):
    _, writer, peer_reader, _ = await bench.streams()
    writer.close()
    writer.write(b"late")
    return await outcome(writer.drain()), await peer_reader.read(), await outcome(writer.wait_closed())


@program
async def writes_behind_the_buffer_after_its_own_close(bench):
    _, writer, peer_reader, _ = await bench.streams()
    writer.write(HUGE)
    writer.close()
    writer.write(b"late")
    return len(await peer_reader.read())


@program
async def writes_text_and_other_buffers(bench):
    _, writer, peer_reader, _ = await bench.streams()
    writer.write(b"")
    writer.write(bytearray(b"a"))
    writer.write(memoryview(b"bcde").cast("H"))
    writer.writelines([b"f", b"", b"g"])
    result = attempt(writer.write, "text")
    writer.close()
    return result, await peer_reader.read()


@program
async def drains_towards_a_peer_that_never_reads(bench):
    _, writer, _, _ = await bench.streams()
    writer.write(HUGE)
    return await blocks(writer.drain())


@program
async def drains_a_little_towards_a_peer_that_never_reads(bench):
    _, writer, _, peer = await bench.streams()
    peer.transport.pause_reading()
    writer.write(bytes(10_000))
    return writer.transport.get_write_buffer_size(), await blocks(writer.drain())


@program
async def drains_while_the_peer_reads(bench):
    _, writer, peer_reader, _ = await bench.streams()
    writer.write(HUGE)
    _, data = await asyncio.gather(writer.drain(), peer_reader.readexactly(len(HUGE)))
    return len(data), writer.transport.get_write_buffer_size()


@program
async def drains_while_the_peer_aborts(bench):
    _, writer, _, peer = await bench.streams()
    writer.write(HUGE)
    draining = asyncio.create_task(outcome(writer.drain()))
    await settle()
    peer.transport.abort()
    return await draining


@program
async def closes_towards_a_peer_that_never_reads(bench):
    _, writer, _, _ = await bench.streams()
    writer.write(HUGE)
    writer.close()
    return writer.transport.get_write_buffer_size() > 0, await blocks(writer.wait_closed())


@program
async def closes_with_a_full_buffer(bench):
    _, writer, peer_reader, _ = await bench.streams()
    writer.write(HUGE)
    writer.close()
    return len(await peer_reader.read()), await outcome(writer.wait_closed())


@program
async def half_closes_with_a_full_buffer(bench):
    _, writer, peer_reader, _ = await bench.streams()
    writer.write(HUGE)
    writer.write_eof()
    return len(await peer_reader.read()), writer.is_closing()


@program
async def reads_after_a_reset(bench):
    reader, writer, _, peer = await bench.streams()
    peer.write(b"bye")
    await bench.reset(writer, peer.transport)
    return await outcome(reader.read()), await outcome(writer.drain()), await outcome(writer.wait_closed())


@program
async def reads_after_its_own_close(bench):
    reader, writer, _, peer = await bench.streams()
    peer.write(b"early")
    await settle()
    writer.close()
    return await reader.read()


# -- protocols


@program
async def closes(bench):
    own, peer = await bench.protocols()
    own.transport.close()
    own.transport.close()
    at_once = [*own.events], own.transport.is_closing(), own.transport.is_reading()
    await peer.lost.wait()
    return at_once, own.events, peer.events


@program
async def aborts_with_an_empty_buffer(bench):
    own, peer = await bench.protocols()
    own.transport.write(b"sent")
    own.transport.abort()
    await peer.lost.wait()
    return own.events, peer.events, peer.data


@program
async def aborts_with_a_full_buffer(bench):
    own, peer = await bench.protocols()
    own.transport.write(HUGE)
    own.transport.abort()
    await peer.lost.wait()
    return own.events, peer.events, 0 < len(peer.data) < len(HUGE), own.transport.get_write_buffer_size()


@program
async def aborts_while_it_closes(bench):
    own, peer = await bench.protocols()
    peer.transport.pause_reading()
    own.transport.write(HUGE)
    own.transport.close()
    await settle()
    before = [*own.events]
    own.transport.abort()
    await settle()
    return before, own.events


@program
async def closes_with_unread_bytes(bench):
    own, peer = await bench.protocols()
    await bench.reset(own.transport, peer.transport)
    return own.events, peer.events


@program
async def meets_a_reset_while_it_closes(bench):
    own, peer = await bench.protocols()
    peer.transport.pause_reading()
    own.transport.write(HUGE)
    own.transport.close()
    await settle()
    peer.transport.close()
    await own.lost.wait()
    return own.events


@program
async def ignores_a_reset_while_reading_is_paused(bench):
    own, peer = await bench.protocols()
    own.transport.pause_reading()
    peer.transport.write(b"bye")
    await bench.reset(own.transport, peer.transport)
    before = [*own.events], bytes(own.data)
    own.transport.resume_reading()
    await own.lost.wait()
    return before, own.events, own.data


@program
async def writes_into_a_reset_while_reading_is_paused(bench):
    own, peer = await bench.protocols()
    own.transport.pause_reading()
    peer.transport.write(b"bye")
    await bench.reset(own.transport, peer.transport)
    own.transport.write(b"ping")
    await own.lost.wait()
    return own.events, own.data


@program
async def reads_an_end_that_came_before_a_reset(bench):
    own, peer = await bench.protocols()
    own.transport.pause_reading()
    peer.transport.write(b"bye")
    peer.transport.close()
    await settle()
    own.transport.write(b"ping")
    await settle()
    own.transport.resume_reading()
    await own.lost.wait()
    return own.events, own.data


@program
async def pauses_reading_before_the_end(bench):
    own, peer = await bench.protocols()
    own.transport.pause_reading()
    own.transport.pause_reading()
    peer.transport.write(b"bye")
    peer.transport.close()
    await settle()
    before = [*own.events], bytes(own.data), own.transport.is_reading()
    own.transport.resume_reading()
    await own.lost.wait()
    return before, own.events, own.data


@program
async def resumes_reading_after_the_end(bench):
    own, peer = await bench.protocols(Lingerer)
    peer.transport.write_eof()
    await settle()
    own.transport.resume_reading()
    await settle()
    before = [*own.events], own.transport.is_reading()
    own.transport.pause_reading()
    own.transport.resume_reading()
    await settle()
    return before, own.events


@program
async def half_closes_from_both_ends(bench):
    own, peer = await bench.protocols(Lingerer, Lingerer)
    own.transport.write_eof()
    peer.transport.write_eof()
    await settle()
    return own.events, peer.events, own.transport.is_closing()


@program
async def pauses_and_resumes_writing(bench):
    own, peer = await bench.protocols()
    own.transport.write(HUGE)
    own.transport.write(HUGE)
    own.transport.close()
    await peer.lost.wait()
    return own.events, len(peer.data)


@program
async def lowers_the_limit_below_its_buffer(bench):
    own, _ = await bench.protocols()
    transport = own.transport
    defaults = transport.get_write_buffer_limits()
    transport.set_write_buffer_limits(2 * len(HUGE))
    transport.write(HUGE)
    before = [*own.events]
    transport.set_write_buffer_limits(low=10)
    invalid = attempt(transport.set_write_buffer_limits, 1, 2)
    return defaults, before, own.events, transport.get_write_buffer_limits(), invalid


@program
async def reads_into_a_small_buffer_and_pauses(bench):
    class Sipper(Recorder, asyncio.BufferedProtocol):
        buffer = bytearray(1)

        def get_buffer(self, size_hint):
            self.events.append(size_hint)
            return self.buffer

        def buffer_updated(self, count):
            self.data += self.buffer[:count]
            self.transport.pause_reading()

    own, peer = await bench.protocols(Sipper)
    peer.transport.write(b"abc")
    await settle()
    return own.data, own.events


@program
async def changes_its_protocol(bench):
    own, peer = await bench.protocols()
    own.transport.set_protocol(successor := Recorder())
    peer.transport.write(b"new")
    peer.transport.close()
    await successor.lost.wait()
    return own.events, successor.events, successor.data


async def fails_in(bench, method, error):
    def fail(self, *args):
        getattr(Recorder, method)(self, *args)
        raise error

    own, peer = await bench.protocols(type("Faulty", (Recorder,), {method: fail}))
    peer.transport.write(b"x")
    await settle()
    peer.transport.write_eof()
    await peer.lost.wait()
    return own.events, own.data, peer.events


@program
async def fails_in_data_received(bench):
    return await fails_in(bench, "data_received", ValueError("bug"))


@program
async def fails_in_data_received_with_an_os_error(bench):
    return await fails_in(bench, "data_received", ConnectionAbortedError())


@program
async def fails_in_eof_received(bench):
    return await fails_in(bench, "eof_received", ValueError("bug"))


@program
async def fails_in_connection_made(bench):
    return await fails_in(bench, "connection_made", ValueError("bug"))


@program
async def fails_in_connection_lost(bench):
    return await fails_in(bench, "connection_lost", ValueError("bug"))


@program
async def fails_in_pause_writing(bench):
    class Faulty(Recorder):
        def pause_writing(self):
            raise ValueError("bug")

    own, _ = await bench.protocols(Faulty)
    return attempt(own.transport.write, HUGE), own.transport.is_closing()


@program
async def closes_without_lingering(bench):
    own, peer = await bench.protocols()
    connection = own.transport.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    own.transport.close()
    await peer.lost.wait()
    return peer.events


@program
async def knows_both_addresses(bench):
    own, peer = await bench.protocols()
    host, port = own.transport.get_extra_info("sockname")
    return host, peer.transport.get_extra_info("peername") == (host, port)


# -- servers


@program
async def connects_to_a_closed_server(bench):
    server, port, _ = await bench.listen()
    server.close()
    server.close()
    return server.is_serving(), server.sockets, await outcome(asyncio.open_connection("127.0.0.1", port))


@program
async def connects_before_the_server_serves(bench):
    server, port, _ = await bench.listen(start_serving=False)
    return server.is_serving(), await outcome(asyncio.open_connection("127.0.0.1", port))


@program
async def listens_on_a_taken_port(bench):
    _, port, _ = await bench.listen()
    return await outcome(asyncio.start_server(print, "127.0.0.1", port))


@program
async def keeps_its_clients_after_closing(bench):
    reader, _, _, peer = await bench.streams()
    bench.servers[0].close()
    peer.write(b"still here")
    return await reader.readexactly(10)


@program
async def waits_for_a_closed_server_with_a_client(bench):
    _, peer = await bench.protocols()
    bench.servers[0].close()
    before = await blocks(bench.servers[0].wait_closed())
    peer.transport.close()
    return before, await blocks(bench.servers[0].wait_closed())


@program
async def waits_for_a_server_that_closes_later(bench):
    _, peer = await bench.protocols()
    waiting = asyncio.create_task(bench.servers[0].wait_closed())
    stages = []
    for step in (list, bench.servers[0].close, peer.transport.close):
        step()
        await settle()
        stages.append(waiting.done())
    return stages


@program
async def cancels_serve_forever_with_a_client(bench):
    own, _ = await bench.protocols()
    serving = asyncio.create_task(outcome(bench.servers[0].serve_forever()))
    await settle()
    serving.cancel()
    await settle()
    return serving.done(), bench.servers[0].is_serving(), own.events


@program
async def closes_during_serve_forever(bench):
    server, _, _ = await bench.listen()
    serving = asyncio.create_task(outcome(server.serve_forever()))
    await settle()
    twice = await blocks(server.serve_forever())
    server.close()
    return twice, await serving, await outcome(server.serve_forever())


async def results_of_all():
    """They share one simulation, because starting one costs more than a program."""
    return {function.__name__: await asyncio.create_task(run(function)) for function in PROGRAMS}


def test_programs_give_the_same_results_on_both_loops():
    real = {function.__name__: asyncio.run(run(function)) for function in PROGRAMS}
    for seed in (1, 2):
        assert SimulatedCluster(1, seed=seed).run_async(results_of_all()) == real
