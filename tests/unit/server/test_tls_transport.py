"""The TLS transport delivers every byte, passes on flow control, and closes cleanly, on both event loops.

The other end is the standard library's blocking socket.
"""

import asyncio
import gc
import random
import socket
import ssl
import weakref
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import Mock

import pytest
import uvloop
from tests.support.waiting import async_until

from comity.server import lingering_close, pki_dir, tls_transport
from comity.server.tls import Tls
from comity.server.tls_transport import BUFFER_BYTES, RECORD_BYTES, TlsTransport

LARGE = random.Random(0).randbytes(3 << 20)
"""More than the kernel buffers for a socket pair."""


class Recorder(asyncio.Protocol):
    def __init__(self):
        self.data, self.events, self.error = bytearray(), [], None

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.data += data

    def eof_received(self):
        self.events.append("eof")
        self.transport.write(b"last")

    def pause_writing(self):
        self.events.append("pause")

    def resume_writing(self):
        self.events.append("resume")

    def connection_lost(self, exc):
        self.events.append("lost")
        self.error = exc

    async def lost(self):
        await async_until(lambda: "lost" in self.events)


@pytest.fixture(scope="module")
def secrets(tmp_path_factory):
    path = tmp_path_factory.mktemp("tls") / "secrets"
    pki_dir.create_pki_directory(path, "comity", {1: ["127.0.0.1"]})
    return str(path / "node-1")


@pytest.fixture
def tls(secrets):
    return Tls(secrets, optional=False, log_event=Mock())


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request):
    return request.param


def open_on(end, transport):
    loop = asyncio.get_running_loop()
    return transport.open(lambda factory: loop.create_connection(factory, sock=end))


@asynccontextmanager
async def connected(tls, is_client=False):
    """Yield the protocol of a `TlsTransport`, and the socket at the other end."""
    (near, far), protocol = socket.socketpair(), Recorder()
    far.settimeout(10)
    own, other = (tls.peer_port_context, tls.outgoing_context)[:: -1 if is_client else 1]
    _, remote = await asyncio.gather(
        open_on(near, TlsTransport(protocol, own, "node" if is_client else None)),
        asyncio.to_thread(other.wrap_socket, far, server_side=is_client, suppress_ragged_eofs=False),
    )
    with remote:
        yield protocol, remote
    await protocol.lost()


async def read(remote, size=-1):
    """Read `size` bytes, or else up to the closing alert."""
    with remote.makefile("rb") as file:
        return await asyncio.to_thread(file.read, size)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("is_client", [False, True])
def test_writes_of_any_size_arrive_through_small_buffers(run, tls, version, is_client, monkeypatch):
    tls.outgoing_context.maximum_version = version
    rng, held = random.Random(1), []
    sizes = [0, 1, RECORD_BYTES - 1, RECORD_BYTES, RECORD_BYTES + 1, BUFFER_BYTES, 300_000] * 4 + [7] * 50
    rng.shuffle(sizes)
    writes = [rng.randbytes(size) for size in sizes]
    whole = b"".join(writes)

    class Watched(ssl.SSLObject):
        """Records what the buffers hold when they are fullest."""

        def read(self, size):
            held.append(buffers[0].pending)
            return super().read(size)

        def write(self, data):
            super().write(data)
            held.append(buffers[1].pending)

    buffers = ssl.MemoryBIO(), ssl.MemoryBIO()
    monkeypatch.setattr(ssl, "MemoryBIO", Mock(side_effect=buffers))
    monkeypatch.setattr(ssl.SSLContext, "sslobject_class", Watched)

    async def main():
        async with connected(tls, is_client) as (protocol, remote):
            assert tls.verify_node(protocol.transport, 1) == ""
            await asyncio.to_thread(lambda: [remote.sendall(each) for each in writes])
            await async_until(lambda: len(protocol.data) >= len(whole))
            assert protocol.data == whole
            for each in writes:
                protocol.transport.write(each)
            protocol.transport.writelines([memoryview(each) for each in writes])
            assert await read(remote, 2 * len(whole)) == 2 * whole

    run(main())
    assert RECORD_BYTES < max(held) <= BUFFER_BYTES


@pytest.mark.parametrize("step", [1, 100, 1 << 20])
def test_input_may_be_split_anywhere_and_arrive_with_the_handshake(tls, step):
    protocol, incoming, outgoing = Recorder(), ssl.MemoryBIO(), ssl.MemoryBIO()
    transport = TlsTransport(protocol, tls.peer_port_context)
    transport.connection_made(Mock(write=incoming.write, is_closing=lambda: False))
    client = tls.outgoing_context.wrap_bio(incoming, outgoing)

    def deliver():
        while data := outgoing.read(step):
            transport.data_received(data)

    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    deliver()
    client.write(LARGE[:20_000])
    deliver()
    assert protocol.data == LARGE[:20_000]


def test_unsent_bytes_are_reported_and_pause_the_protocol(run, tls):
    async def main():
        async with connected(tls) as (protocol, remote):
            protocol.transport.write(LARGE)
            await async_until(lambda: protocol.events == ["pause"])
            assert protocol.transport.get_write_buffer_size() > len(LARGE) // 2
            assert await read(remote, len(LARGE)) == LARGE
            await async_until(lambda: protocol.events == ["pause", "resume"])

    run(main())


def test_paused_transport_delivers_nothing_until_it_resumes(run, tls):
    async def main():
        async with connected(tls) as (protocol, remote):
            protocol.transport.pause_reading()
            remote.sendall(b"request")
            protocol.transport.write(LARGE)
            await read(remote, len(LARGE))  # This takes many iterations of the loop.
            assert not protocol.data
            protocol.transport.resume_reading()
            await async_until(lambda: protocol.data == b"request")

    run(main())


def test_close_sends_everything_although_the_other_end_still_sends(run, tls):
    async def main():
        async with connected(tls) as (protocol, remote):
            protocol.transport.pause_reading()
            protocol.transport.write(LARGE)
            protocol.transport.close()
            protocol.transport.write(b"too late")
            await asyncio.to_thread(remote.sendall, LARGE)
            assert await read(remote) == LARGE
            await asyncio.to_thread(remote.unwrap)
            await protocol.lost()
            assert (protocol.data, protocol.error) == (b"", None)

    run(main())


def test_close_does_not_wait_forever(run, tls, monkeypatch):
    monkeypatch.setattr(tls_transport, "CLOSE_TIMEOUT_S", 0.01)

    async def main():
        async with connected(tls) as (protocol, _):
            protocol.transport.write(LARGE)
            protocol.transport.close()
            await protocol.lost()

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True])
def test_closing_connection_outlasts_its_timeout_while_the_other_end_reads(run, tls, has_tls, monkeypatch):
    monkeypatch.setattr(tls_transport, "CLOSE_TIMEOUT_S", 0.5)
    monkeypatch.setattr(lingering_close, "LINGER_S", 0.5)

    async def main():
        loop, protocol, received = asyncio.get_running_loop(), Recorder(), b""
        async with AsyncExitStack() as stack:
            if has_tls:
                protocol, remote = await stack.enter_async_context(connected(tls))
            else:
                near, remote = socket.socketpair()
                stack.enter_context(remote).settimeout(10)
                await loop.create_connection(lambda: protocol, sock=near)
            protocol.eof_received = lambda: None
            protocol.transport.write(LARGE)
            lingering_close.close_after_input(protocol.transport)
            with remote.makefile("rb") as file:
                while len(received) < len(LARGE):
                    assert not protocol.events.count("lost")
                    remote.sendall(b"more")
                    received += await asyncio.to_thread(file.read, len(LARGE) // 12)
                    await asyncio.sleep(0.1)
            assert received == LARGE
            await protocol.lost()
            assert protocol.data in (b"", b"more" * 12)

    run(main())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_client_whose_certificate_is_refused_gets_the_alert(run, tls, tmp_path, version):
    pki_dir.create_pki_directory(tmp_path / "other", "comity", {1: ["127.0.0.1"]})
    context = Tls(str(tmp_path / "other/node-1"), optional=False, log_event=Mock()).outgoing_context
    context.verify_mode, context.maximum_version = ssl.CERT_NONE, version

    def ask(end):
        with context.wrap_socket(end) as remote:
            remote.sendall(LARGE)
            remote.recv(1)

    async def main():
        (near, far), protocol = socket.socketpair(), Mock()
        far.settimeout(10)
        own, other = await asyncio.gather(
            open_on(near, TlsTransport(protocol, tls.peer_port_context)),
            asyncio.to_thread(ask, far),
            return_exceptions=True,
        )
        assert isinstance(own, ssl.SSLCertVerificationError)
        assert "_ALERT_" in str(other)
        assert not protocol.mock_calls

    run(main())


def test_half_closed_connection_gets_the_last_replies(run, tls):
    async def main():
        async with connected(tls) as (protocol, remote):
            remote.sendall(b"request")
            socket.socket.shutdown(remote, socket.SHUT_WR)  # The subclass would leave TLS.
            assert await read(remote) == b"last"
            await protocol.lost()
            assert (protocol.data, protocol.events) == (b"request", ["eof", "lost"])

    run(main())


def test_closing_alert_is_answered(run, tls):
    async def main():
        async with connected(tls) as (protocol, remote):
            protocol.eof_received = Mock(return_value=None)
            await asyncio.to_thread(remote.unwrap)
            await protocol.lost()
            assert (protocol.eof_received.call_count, protocol.error) == (1, None)

    run(main())


def test_aborted_connection_waits_for_no_reader_and_is_freed_without_a_collection(run, tls):
    async def main():
        async with connected(tls) as (protocol, _):
            protocol.transport.write(LARGE)
            protocol.transport.abort()
            await protocol.lost()
            protocol.transport.write(b"too late")
            protocol.transport.resume_reading()
            protocol.transport.close()
        transport = weakref.ref(protocol.transport)
        del protocol.transport
        await async_until(lambda: transport() is None)

    gc.disable()
    try:
        run(main())
    finally:
        gc.enable()


def test_damaged_record_ends_the_connection(run, tls):
    async def main():
        async with connected(tls) as (protocol, remote):
            socket.socket.sendall(remote, b"\x17\x03\x03\x00\x20" + bytes(32))
            await protocol.lost()
            assert isinstance(protocol.error, ssl.SSLError)
            assert not protocol.data

    run(main())


def test_certificates_are_read_without_a_temporary_directory(run, tls, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))

    async def main():
        async with connected(tls) as (protocol, _):
            assert tls.verify_node(protocol.transport, 1) == ""

    run(main())


def test_server_of_another_authority_is_rejected(run, tls, tmp_path):
    pki_dir.create_pki_directory(tmp_path / "other", "comity", {1: ["127.0.0.1"]})
    other = Tls(str(tmp_path / "other/node-1"), optional=False, log_event=Mock())

    async def main():
        (near, far), protocol = socket.socketpair(), Mock()
        errors = await asyncio.gather(
            open_on(near, TlsTransport(protocol, tls.outgoing_context, "node")),
            open_on(far, TlsTransport(protocol, other.peer_port_context)),
            return_exceptions=True,
        )
        assert list(map(type, errors)) == [ssl.SSLCertVerificationError, ssl.SSLError]
        assert "ALERT" in errors[1].reason
        assert not protocol.mock_calls

    run(main())


def test_cancelled_handshake_closes_the_socket(run, tls):
    async def main():
        (near, far), protocol = socket.socketpair(), Mock()
        with far:
            far.settimeout(10)
            opening = asyncio.create_task(open_on(near, TlsTransport(protocol, tls.outgoing_context, "node")))
            assert await asyncio.to_thread(far.recv, 1 << 16)
            opening.cancel()
            assert await read(far) == b""
        assert not protocol.mock_calls

    run(main())
