"""The errors of an S3 backup target, from a local server that fails every request."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from comity.backup.errors import TargetError
from comity.backup.targets import Bucket

pytestmark = pytest.mark.no_processes

pytest.importorskip("obstore")


class FailingStore(BaseHTTPRequestHandler):
    def do_GET(self):
        status, code = self.server.failure
        body = f'<?xml version="1.0"?>\n<Error><Code>{code}</Code><Message>It failed.</Message></Error>'
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_PUT(self):
        self.do_GET()

    def log_message(self, *args):
        pass


def test_error_of_the_store_keeps_its_code_and_message(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), FailingStore) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
            monkeypatch.setenv(name, "test")
        bucket = Bucket("s3://bucket/prefix")
        try:
            for server.failure in ((403, "InvalidAccessKeyId"), (404, "NoSuchBucket")):
                for request in (lambda: bucket.put("name", b""), lambda: bucket.get("name"), bucket.sizes):
                    with pytest.raises(TargetError, match=f"used: {server.failure[1]}: It failed: [^<\n]*$"):
                        request()
            server.failure = 404, "NoSuchKey"
            assert bucket.get("name") is bucket.get_start("name", 1) is None
        finally:
            server.shutdown()
