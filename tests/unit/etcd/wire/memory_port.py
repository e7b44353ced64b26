"""The etcd port on transports in memory, with clients built on the independent libraries h2 and h11."""

import asyncio
import functools
import json
from collections import defaultdict
from urllib.parse import unquote

import h2.connection
import h2.events
import h11
from tests.support.etcd_wire import Handlers

from comity.etcd.wire.limits import Limits
from comity.etcd.wire.port import Port
from comity.etcd.wire.server import Client

HIGH_WATER = 64 << 10
RANGE, PUT = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put"
WATCH, KEEP_ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"


def in_loop(test):
    """Run an async test, and fail it if a callback or a task has failed."""

    async def checked(*args, **kwargs):
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        await test(*args, **kwargs)
        assert errors == []

    return functools.wraps(test)(lambda *args, **kwargs: asyncio.run(checked(*args, **kwargs)))


async def turns(count=12):
    for _ in range(count):
        await asyncio.sleep(0)


class MemoryPort(Port):
    def __init__(self, allowed_hosts=(), **limits):
        self.handlers = Handlers()
        super().__init__(self.handlers.service, Limits(**limits), allowed_hosts)

    async def pass_seconds(self, count):
        for _ in range(count):
            self.tick()
        await turns()


class Wire(asyncio.Transport):
    """The server's transport. What it writes stays in `output` until the test takes it."""

    def __init__(self, port, local="127.0.0.1"):
        super().__init__({"sockname": (local, 2379), "peername": ("127.0.0.9", 50_000)})
        self.output, self.unread = bytearray(), bytearray()
        self.is_closed = self.is_paused = self.is_congested = False
        self.protocol = Client(port)
        self.protocol.connection_made(self)

    def feed(self, data=b""):
        self.unread += data
        if self.unread and not (self.is_paused or self.is_closed):
            data, self.unread = bytes(self.unread), bytearray()
            self.protocol.data_received(data)

    def take(self):
        data, self.output = bytes(self.output), bytearray()
        if self.is_congested and not self.is_closed:
            self.is_congested = False
            self.protocol.resume_writing()
        return data

    def write(self, data):
        assert not self.is_closed
        self.output += data
        if len(self.output) > HIGH_WATER and not self.is_congested:
            self.is_congested = True
            self.protocol.pause_writing()

    def close(self):
        if not self.is_closed:
            self.is_closed = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    abort = close

    def is_closing(self):
        return self.is_closed

    def can_write_eof(self):
        return False

    def get_write_buffer_size(self):
        return len(self.output)

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False
        asyncio.get_running_loop().call_soon(self.feed)


def framed(message):
    data = message if isinstance(message, bytes) else message.SerializeToString()
    return len(data).to_bytes(5) + data


def request_headers(path, *more):
    start = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "localhost")]
    return [*start, ("content-type", "application/grpc"), ("te", "trailers"), *more]


class GrpcClient:
    """h2 checks every frame of the server, including both windows."""

    def __init__(self, port):
        self.wire = Wire(port)
        self.http = h2.connection.H2Connection()
        self.http.initiate_connection()
        self.data, self.headers = defaultdict(bytearray), defaultdict(dict)
        self.unsent, self.resets, self.finished = {}, {}, []
        self.stalled = set()
        """The streams whose windows this client does not refill."""
        self.goaway = None

    def open(self, path, *headers):
        stream = self.http.get_next_available_stream_id()
        self.http.send_headers(stream, request_headers(path, *headers))
        return stream

    def send(self, stream, data, end=False):
        self.unsent[stream] = (bytes(self.unsent.get(stream, (b"",))[0]) + data, end)

    def start(self, path, message, *headers, end=True):
        stream = self.open(path, *headers)
        self.send(stream, framed(message), end)
        return stream

    async def call(self, path, message, *headers):
        stream = self.start(path, message, *headers)
        await self.settle()
        return stream

    def cancel(self, stream):
        self.unsent.pop(stream, None)
        self.http.reset_stream(stream, 8)

    def push(self):
        """Send as much as the server's windows allow."""
        for stream, (data, end) in list(self.unsent.items()):
            rest = memoryview(data)
            while size := min(len(rest), self.http.local_flow_control_window(stream), 16_384):
                self.http.send_data(stream, bytes(rest[:size]), end_stream=end and size == len(rest))
                rest = rest[size:]
            if end and not data:
                self.http.end_stream(stream)
            self.unsent[stream] = (rest, end)
            if not rest:
                del self.unsent[stream]
        return self.http.data_to_send()

    def pull(self):
        data = self.wire.take()
        events = self.http.receive_data(data)
        for event in events:
            if isinstance(event, h2.events.DataReceived):
                self.data[event.stream_id] += event.data
            elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                self.headers[event.stream_id].update(event.headers)
            elif isinstance(event, h2.events.StreamEnded):
                self.finished.append(event.stream_id)
            elif isinstance(event, h2.events.StreamReset):
                self.resets[event.stream_id] = event.error_code
                self.unsent.pop(event.stream_id, None)
            elif isinstance(event, h2.events.ConnectionTerminated):
                self.goaway, self.unsent = event, {}
        for event in events:
            if isinstance(event, h2.events.DataReceived) and self.goaway is None:
                size, stream = event.flow_controlled_length, event.stream_id
                self.http.increment_flow_control_window(size)
                if stream not in self.stalled:
                    self.widen(stream, size)
        return data

    def widen(self, stream, size):
        if stream in self.http.streams and self.http.streams[stream].open:
            self.http.increment_flow_control_window(size, stream)

    async def settle(self):
        """Exchange frames until both sides are silent."""
        while True:
            sent = self.push()
            self.wire.feed(sent)
            await turns()
            if not (self.pull() or sent):
                return

    def status(self, stream):
        headers = self.headers[stream]
        if b"grpc-status" not in headers:
            return None
        return int(headers[b"grpc-status"]), unquote(headers.get(b"grpc-message", b""))

    def messages(self, stream, kind):
        found, data, at = [], bytes(self.data[stream]), 0
        while at < len(data):
            end = at + 5 + int.from_bytes(data[at : at + 5])
            assert end <= len(data)
            found.append(kind.FromString(data[at + 5 : end]))
            at = end
        return found


def http_request(path, body=None, *headers, host="127.0.0.1:2379", verb=None):
    data = json.dumps(body).encode() if isinstance(body, dict) else body or b""
    first = f"{verb or ('GET' if body is None else 'POST')} {path} HTTP/1.1"
    return (
        "\r\n".join([first, f"Host: {host}", f"Content-Length: {len(data)}", *headers, "", ""]).encode()
        + data
    )


async def read_all(wire):
    """Return what the server sends until it is silent."""
    pieces = []
    while True:
        await turns(30)
        if not wire.output:
            return b"".join(pieces)
        pieces.append(wire.take())


def parse_response(data):
    """Return the status, the chunks of the body, and whether the response is complete."""
    http = h11.Connection(h11.CLIENT)
    http.send(h11.Request(method="POST", target="/", headers=[("Host", "a")]))
    http.receive_data(data)
    status, chunks = http.next_event().status_code, []
    while isinstance(event := http.next_event(), h11.Data):
        chunks.append(bytes(event.data))
    return status, chunks, isinstance(event, h11.EndOfMessage)


async def post(wire, path, body, *headers, **options):
    """Return the status and the JSON documents of a response."""
    wire.feed(http_request(path, body, *headers, **options))
    status, chunks, _ = parse_response(await read_all(wire))
    return status, [json.loads(chunk) for chunk in chunks]


def frames_in(data):
    """Return the type, flags, stream and payload of each frame."""
    found, at = [], 0
    while at < len(data):
        end = at + 9 + int.from_bytes(data[at : at + 3])
        assert end <= len(data)
        found.append((data[at + 3], data[at + 4], int.from_bytes(data[at + 5 : at + 9]), data[at + 9 : end]))
        at = end
    return found
