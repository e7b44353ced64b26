"""The etcd port on real sockets, with grpcio, etcdctl and httpx as its clients, with and without TLS."""

import asyncio
import shutil
import ssl
from contextlib import asynccontextmanager
from unittest.mock import Mock

import grpc
import httpx
import pytest
import uvloop
from aetcd import rpc
from tests.support.etcd_wire import ODD_TEXT, Handlers, event, value_of
from tests.support.waiting import async_until

from comity.etcd.wire.server import serve
from comity.server.listener import listen_on
from comity.server.pki_dir import create_pki_directory
from comity.server.tls import Tls

pytestmark = pytest.mark.no_processes
OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
Status = grpc.StatusCode


@pytest.fixture
def pki(tmp_path):
    directory, _ = create_pki_directory(tmp_path / "pki", "comity", {1: ["127.0.0.1"]})
    directory.issue_user("app")
    return directory


@asynccontextmanager
async def serving(pki=None):
    handlers, tls = Handlers(), pki and Tls(str(pki.path / "node-1"), optional=False, log_event=Mock())
    server = serve(listen_on("127.0.0.1:0"), handlers.service, log_event=Mock(), tls=tls)
    address = f"127.0.0.1:{server.port}"
    if pki:
        tls.watch()
        files = [(pki.path / name).read_bytes() for name in ("ca.crt", "user-app.key", "user-app.crt")]
        channel = grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*files), OPTIONS)
    else:
        channel = grpc.aio.insecure_channel(address, OPTIONS)
    try:
        async with asyncio.timeout(60), channel:
            yield server, handlers, channel
    finally:
        await server.close(0)
        if pki:
            tls.close()


async def status_of(call):
    with pytest.raises(grpc.RpcError) as raised:
        await call
    return raised.value.code(), raised.value.details()


@pytest.mark.parametrize(("run", "has_tls"), [(uvloop.run, False), (uvloop.run, True), (asyncio.run, False)])
def test_grpcio_gets_large_messages_errors_and_streams(run, has_tls, pki):
    async def main():
        async with serving(pki if has_tls else None) as (_, handlers, channel):
            kv, value = rpc.KVStub(channel), value_of(1_500_000)
            replies = await asyncio.gather(*(kv.Put(rpc.PutRequest(value=value)) for _ in range(16)))
            assert all(each.prev_kv.value == value for each in replies)
            reply = await kv.Range(rpc.RangeRequest(limit=20 << 20), metadata=[("token", "t")], timeout=50)
            assert reply.kvs[0].value == value_of(20 << 20)
            assert handlers.callers[0][:2] == ("t", b"app" if has_tls else b"")
            too_large = await status_of(kv.Put(rpc.PutRequest(value=value * 5)))
            assert too_large == (Status.INVALID_ARGUMENT, "etcdserver: request is too large")
            assert await status_of(kv.Range(rpc.RangeRequest(key=b"fail"))) == (Status.OUT_OF_RANGE, ODD_TEXT)
            compressed = kv.Put(rpc.PutRequest(value=value), compression=grpc.Compression.Gzip)
            assert (await status_of(compressed))[0] == Status.UNIMPLEMENTED
            assert (await status_of(kv.Compact(rpc.CompactionRequest())))[0] == Status.UNIMPLEMENTED
            watch = rpc.WatchStub(channel).Watch()
            await watch.write(rpc.WatchRequest(create_request={"start_revision": 300, "watch_id": 9000}))
            for number in range(300):
                assert await watch.read() == event(number, 9000)
            await watch.done_writing()
            await async_until(lambda: handlers.running)
            watch.cancel()
            await async_until(lambda: handlers.cancelled)

    run(main())


def test_closing_server_ends_streams_and_answers_unary_calls():
    async def main():
        async with serving() as (server, handlers, channel):
            call = rpc.KVStub(channel).Range(rpc.RangeRequest(key=b"wait"))
            watch = rpc.WatchStub(channel).Watch(iter([]))
            await async_until(lambda: handlers.running == 2)
            closing = asyncio.create_task(server.close(600))
            assert await status_of(watch.read()) == (Status.UNAVAILABLE, "etcdserver: server stopped")
            handlers.release.set()
            assert (await call).kvs[0].key == b"wait"
            await closing
            assert server.connection_count == 0

    uvloop.run(main())


def test_json_shares_the_tls_port_and_a_revocation_closes_connections(pki):
    context = ssl.create_default_context(cafile=pki.path / "ca.crt")
    context.load_cert_chain(pki.path / "user-app.crt", pki.path / "user-app.key")

    async def main():
        async with (
            serving(pki) as (server, handlers, channel),
            httpx.AsyncClient(verify=context, http2=True, trust_env=False, timeout=50) as client,
        ):
            url = f"https://127.0.0.1:{server.port}/v3/kv/"
            response = await client.post(url + "range", json={"key": "YQ=="})
            assert (response.http_version, response.json()) == ("HTTP/1.1", {"kvs": [{"key": "YQ=="}]})
            assert handlers.callers[0].certificate_user == b"app"
            response = await client.post(url + "put", json={"value": "A" * (8 << 20)})
            assert response.json()["message"] == "etcdserver: request is too large"
            watch = rpc.WatchStub(channel).Watch(iter([]))
            await async_until(lambda: handlers.running)
            pki.revoke("user app")
            assert (await status_of(watch.read()))[0] == Status.UNAVAILABLE
            with pytest.raises((httpx.TransportError, ssl.SSLError)):  # The alert can lose to a reset.
                await client.post(url + "range", json={})

    uvloop.run(main())


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed")
def test_etcdctl_is_served_behind_tls(pki):
    async def main():
        async with serving(pki) as (server, handlers, _):
            files = {"cacert": "ca.crt", "cert": "user-app.crt", "key": "user-app.key"}
            process = await asyncio.create_subprocess_exec(
                *("etcdctl", f"--endpoints=https://127.0.0.1:{server.port}", "put", "a"),
                *("--dial-timeout=50s", "--command-timeout=50s"),
                *(f"--{option}={pki.path / name}" for option, name in files.items()),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
            )
            output, _ = await process.communicate(b"x" * 1_000_000)
            assert (output[:3], [len(each.value) for each in handlers.puts]) == (b"OK\n", [1_000_000])

    asyncio.run(main())
