"""Handlers for tests of the etcd port's transports, which need no cluster."""

import asyncio

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd.wire.calls import CallError, Code, Page, Service

ODD_TEXT = "etcdserver: 100% of the key 'naïve\n☃' is missing"


def value_of(size):
    """Return bytes in which a misplaced frame shows."""
    return (bytes(range(251)) * (size // 251 + 1))[:size]


def event(number, size=0):
    return pb.WatchResponse(watch_id=number, events=[{"kv": {"value": value_of(size)}}])


class Handlers:
    """Range answers with `limit` bytes, and its key can make it `fail`, `crash` or `wait` for `release`.
    Put returns its value. Watch sends `start_revision` events of `watch_id` bytes, as fast as they are read.
    """

    def __init__(self):
        self.callers, self.ended, self.puts, self.streams = [], [], [], []
        self.running = self.cancelled = self.events_sent = 0
        self.release = asyncio.Event()
        self.service = Service(
            unary={"Range": self.range, "Put": self.put, "Txn": self.txn},
            streaming={"Watch": self.watch, "LeaseKeepAlive": self.keep_alive},
            pages={"/version": self.page, "/health": self.page},
            on_call_ended=lambda name, code, _: self.ended.append((name, code)),
        )

    async def wait(self):
        self.running += 1
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        finally:
            self.running -= 1

    async def range(self, request, caller):
        self.callers.append(caller)
        if request.key == b"fail":
            raise CallError(Code.OUT_OF_RANGE, ODD_TEXT)
        if request.key == b"crash":
            raise KeyError("secret")
        if request.key == b"wait":
            await self.wait()
        return pb.RangeResponse(kvs=[{"key": request.key, "value": value_of(min(request.limit, 50 << 20))}])

    def put(self, request, caller):
        self.puts.append(request)
        future = asyncio.get_running_loop().create_future()
        future.set_result(pb.PutResponse(prev_kv={"value": request.value}).SerializeToString())
        return future

    async def txn(self, request, caller):
        self.puts.append(request)
        return pb.TxnResponse(succeeded=True)

    async def watch(self, stream):
        self.streams.append(stream)
        async for request in stream:
            create = request.create_request
            if create.key == b"wait":
                await self.wait()
            for number in range(min(create.start_revision, 10_000)):
                await stream.drain()
                stream.send(event(number, min(create.watch_id, 1 << 20)))
                self.events_sent += 1
            if create.key == b"fail":
                raise CallError(Code.UNAVAILABLE, "etcdserver: no leader")
        await self.wait()

    async def keep_alive(self, stream):
        async for request in stream:
            stream.send(pb.LeaseKeepAliveResponse(ID=request.ID, TTL=5))
            await stream.drain()

    async def page(self, query, caller):
        return Page(repr(dict(query)).encode(), content_type="text/plain")
