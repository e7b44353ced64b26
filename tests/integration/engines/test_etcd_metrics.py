"""The etcd driver's request for /metrics, against a local server that misbehaves."""

import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from comity.server.external import etcd
from comity.server.external._etcd_metrics import QUOTA, read_gauges

GAUGE = f"{QUOTA} 2.147483648e+09\n".encode()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.paths.append(self.path)
        self.send_response(self.server.status)
        self.send_header("Location", "/elsewhere")
        self.end_headers()
        with suppress(OSError):
            for part in self.server.parts:
                self.wfile.write(part)

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.paths, server.status, server.parts = [], 200, [GAUGE]
        server.address = f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_proxy_and_redirect_are_ignored(server, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://{server.address}")
    monkeypatch.setenv("no_proxy", "")
    server.status, server.parts = 302, []
    assert read_gauges(server.address, False) == {}
    assert server.paths == ["/metrics"]  # A proxy would get the whole URL.


@pytest.mark.parametrize(("lines", "line_bytes", "pause_s"), [(5, 1 << 20, 0), (250, 1, 0.02)])
def test_long_or_trickling_page_is_cut_off(server, lines, line_bytes, pause_s):
    def parts():
        yield GAUGE
        for _ in range(lines):
            time.sleep(pause_s)
            yield b"\n" * line_bytes
        yield f"{QUOTA} 1\n".encode()

    server.parts = parts()
    assert read_gauges(server.address, False) == {QUOTA: 1 << 31}


def test_member_that_failed_to_tell_its_quota_is_soon_asked_again(server, monkeypatch):
    now_s, server.parts = 0, []
    monkeypatch.setattr(etcd, "time", SimpleNamespace(monotonic=lambda: now_s))
    member = etcd.Member(server.address, False, etcd.ANSWER_BYTES)
    with closing(member.channel):
        assert member.read_quota_bytes() == 0
        now_s, server.parts = 5, [GAUGE]
        assert member.read_quota_bytes() == 1 << 31
        now_s, server.parts = 100, []
        assert member.read_quota_bytes() == 1 << 31
