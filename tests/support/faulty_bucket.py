"""An S3 endpoint on loopback that injects faults, in front of objects in memory or of a real server."""

import re
import socket
import struct
import threading
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest
from tests.support.notifications import serving

Reply = tuple[int, dict[str, str], bytes]
KEYS = {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy-secret", "AWS_REGION": "us-east-1"}
ERRORS = {"SlowDown": 503, "InternalError": 500, "TooManyRequests": 429, "RequestTimeout": 400}
FAULTS = (*ERRORS, "stall", "reset", "lost reply", "reset in body", "close in body", "stall in body")
"""What a client must outlast. There is also "slow", which spreads a transfer over `slow_s`."""


def error_reply(status: int, code: str, message: str = "It failed.") -> Reply:
    body = f'<?xml version="1.0"?>\n<Error><Code>{code}</Code><Message>{message}</Message></Error>'
    return status, {}, body.encode()


class FaultyBucket(ThreadingHTTPServer):
    """`fault` gets each request's method and path, and returns the name of a fault, a reply or ""."""

    request_queue_size = 64

    def __init__(self, upstream_port: int = 0) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.upstream_port, self.slow_s = upstream_port, 1.0
        self.fault: Callable[[str, str], str | Reply] = lambda *_: ""
        self.objects: dict[str, bytes] = {}
        self.injected: Counter[str] = Counter()
        self.sent_bytes = 0
        self.has_object_lock = False
        """Whether an upload needs a checksum. Otherwise one is rejected, as some compatible servers do."""
        self.closed = threading.Event()

    def fail_next(self, *faults: str | Reply, path: str = "") -> None:
        """Give one of these faults to each of the next requests whose path contains `path`."""
        left = iter(faults)
        self.fault = lambda _, requested: next(left, "") if path in requested else ""

    def handle_error(self, *args: object) -> None:
        """Ignore clients that have hung up."""

    def answer(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Reply:
        if self.upstream_port:
            with closing(HTTPConnection("127.0.0.1", self.upstream_port, timeout=60)) as upstream:
                upstream.request(method, path, body, headers)
                reply = upstream.getresponse()
                kept = {name: reply.headers[name] for name in ("ETag", "Last-Modified", "Content-Range")}
                return reply.status, {name: value for name, value in kept.items() if value}, reply.read()
        name, query = urlsplit(path).path.removeprefix("/bucket/"), dict(parse_qsl(urlsplit(path).query))
        if "list-type" in query:
            return self._list(query.get("continuation-token") or query.get("start-after", ""))
        if method in ("POST", "DELETE"):
            names = re.findall("<Key>(.*?)</Key>", body.decode()) or [name]
            for each in names:
                self.objects.pop(each, None)
            rows = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in names)
            return 200, {}, f"<DeleteResult>{rows}</DeleteResult>".encode()
        if method == "PUT":
            checksum = headers.get("x-amz-checksum-sha256")
            if self.has_object_lock and checksum != b64encode(sha256(body).digest()).decode():
                return error_reply(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- is required")
            if checksum and not self.has_object_lock:
                return error_reply(501, "NotImplemented")
            self.objects[name] = body
            return 200, {"ETag": '"new"'}, b""
        return self._get(name, headers)

    def _get(self, name: str, headers: dict[str, str]) -> Reply:
        if (data := self.objects.get(name)) is None:
            return error_reply(404, "NoSuchKey")
        found = {"ETag": f'"{sha256(data).hexdigest()}"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if headers.get("if-match", found["ETag"]) != found["ETag"]:
            return error_reply(412, "PreconditionFailed")
        if "range" not in headers:
            return 200, found, data
        first, last = headers["range"].removeprefix("bytes=").split("-")
        part = data[int(first) : int(last or len(data)) + 1]
        return 206, found | {"Content-Range": f"bytes {first}-{int(first) + len(part) - 1}/{len(data)}"}, part

    def _list(self, after: str) -> Reply:
        rest = sorted(item for item in self.objects.copy().items() if item[0] > after)
        rows = "".join(
            f"<Contents><Key>{name}</Key><Size>{len(data)}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for name, data in rest[:1000]
        )
        more = f"<NextContinuationToken>{rest[999][0]}</NextContinuationToken>" if rest[1000:] else ""
        return 200, {}, f"<ListBucketResult>{rows}{more}</ListBucketResult>".encode()


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: FaultyBucket

    def do_GET(self) -> None:
        server = self.server
        fault = server.fault(self.command, self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if not isinstance(fault, str):
            return self._send(fault, "")
        server.injected[fault] += 1
        if fault in ERRORS:
            return self._send(error_reply(ERRORS[fault], fault), "")
        if fault in ("stall", "reset"):
            return self._break(fault)
        if fault == "slow" and self.command == "PUT":
            server.closed.wait(server.slow_s)
        headers = {name.lower(): value for name, value in self.headers.items()}
        reply = server.answer(self.command, self.path, headers, body)
        if fault == "lost reply" or (fault.endswith("in body") and not reply[2]):
            return self._break(fault)
        return self._send(reply, fault)

    do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _send(self, reply: Reply, fault: str) -> None:
        status, headers, body = reply
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        step = len(body) // 16 + 1
        for start in range(0, len(body), step):
            if fault.endswith("in body") and start + step > len(body) // 2:
                return self._break(fault)
            self.server.sent_bytes += len(body[start : start + step])
            self.wfile.write(body[start : start + step])
            if fault == "slow":
                self.server.closed.wait(self.server.slow_s / 16)
        return None

    def _break(self, fault: str) -> None:
        if fault.startswith("stall"):
            self.server.closed.wait()
        if not fault.startswith("close"):
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()
        self.close_connection = True

    def log_message(self, *args: object) -> None:
        pass


@contextmanager
def faulty_bucket(monkeypatch: pytest.MonkeyPatch, upstream_port: int = 0) -> Iterator[FaultyBucket]:
    """Serve `s3://bucket`, and point this process and its children to it with dummy keys."""
    bucket = FaultyBucket(upstream_port)
    with serving(bucket) as port:
        endpoint = f"http://127.0.0.1:{port}"
        own = {"AWS_ENDPOINT_URL": endpoint, "AWS_METADATA_ENDPOINT": endpoint, "NO_PROXY": "127.0.0.1"}
        for name, value in (KEYS | own).items():
            monkeypatch.setenv(name, value)
        try:
            yield bucket
        finally:
            bucket.closed.set()
