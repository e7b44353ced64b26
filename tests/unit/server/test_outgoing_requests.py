"""Alerts and traces count as delivered only when they arrive, and passwords go only to verified servers."""

import ssl
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import StreamRequestHandler, TCPServer

import pytest
from tests.support.notifications import send_alert, serving

from comity.ops import admin_http
from comity.server import certificates
from comity.server.http_client import post_json
from comity.server.otlp.collector import Collector, traces_url


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_redirected_post_counts_as_failed(status):
    class Redirect(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            self.send_header("Location", "/login")
            self.end_headers()

        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"{}")

    with serving(HTTPServer(("127.0.0.1", 0), Redirect)) as port:
        delivered, (note,) = send_alert(f"http://127.0.0.1:{port}/hook")
        assert not delivered
        assert str(status) in note["error"]
        assert str(status) in Collector(f"http://127.0.0.1:{port}").export({}).error
        assert admin_http.post_json(f"127.0.0.1:{port}", "/members", {})[0] == status


@pytest.mark.parametrize(
    ("response", "status"),
    [
        (b"", 0),
        (b"HTT", 0),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", 0),
        (b"HTTP/1.1 409 Conflict\r\nContent-Length: 9\r\n\r\n", 409),
    ],
)
def test_node_that_stops_while_it_answers_does_not_crash_a_tool(response, status):
    class Stopping(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(response)

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

    with serving(HTTPServer(("127.0.0.1", 0), Stopping)) as port:
        assert admin_http.ask(f"127.0.0.1:{port}", "/status") is None
        found, answer = admin_http.post_json(f"127.0.0.1:{port}", "/members", {})
    assert (found, "may have taken effect" in answer["error"]) == (status, not status)


@pytest.mark.parametrize(
    ("trusted", "host", "logs_in"),
    [(True, "127.0.0.1", True), (False, "127.0.0.1", False), (True, "mail.example.org", False)],
)
def test_mail_password_goes_only_to_a_verified_server(tmp_path, monkeypatch, trusted, host, logs_in):
    now = datetime.now(UTC)
    ca = certificates.create_authority("mail", now)
    issued = certificates.issue(ca, certificates.Identity("mail", certificates.NODE, "1"), now, hosts=[host])
    (tmp_path / "server.pem").write_bytes(issued.certificate + issued.key)
    (tmp_path / "ca.pem").write_bytes(
        (ca if trusted else certificates.create_authority("other", now)).certificate
    )
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    received = []

    class MailServer(StreamRequestHandler):
        """A mail server that offers STARTTLS and then rejects the login."""

        def handle(self):
            for reply in (b"220 ready", b"250-hello\r\n250 STARTTLS"):
                self.wfile.write(reply + b"\r\n")
                self.rfile.readline()
            self.wfile.write(b"220 start TLS\r\n")
            with context.wrap_socket(self.connection, server_side=True) as tls, tls.makefile("rb") as lines:
                for reply in (b"250-hello\r\n250 AUTH PLAIN", b"535 rejected"):
                    received.append(lines.readline())
                    tls.sendall(reply + b"\r\n")

    with serving(TCPServer(("127.0.0.1", 0), MailServer)) as port:
        _, (note,) = send_alert(f"smtp://me:secret@127.0.0.1:{port}/ops@example.org")
    assert any(line.startswith(b"AUTH") for line in received) == logs_in
    assert ("CERTIFICATE_VERIFY_FAILED" in note["error"]) != logs_in


def path_recorder(paths):
    """Return an HTTP server that answers every POST with an empty object, and appends its path to `paths`."""

    class Recorder(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            paths.append(self.path)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"{}")

    return HTTPServer(("127.0.0.1", 0), Recorder)


def test_only_requests_to_other_machines_use_the_proxy(monkeypatch):
    proxied, direct = [], []
    with serving(path_recorder(proxied)) as proxy_port, serving(path_recorder(direct)) as port:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy_port}")
        monkeypatch.setenv("no_proxy", "")
        for host in ("127.0.0.1", "localhost", "node.invalid"):
            assert admin_http.post_json(f"{host}:{port}", "/members", {}) == (200, {})
    assert (direct, proxied) == (["/members"] * 2, [f"http://node.invalid:{port}/members"])


@pytest.mark.parametrize("path", ["", "/", "/v1/traces", "/v1/traces/"])
def test_collector_url_keeps_its_query(path):
    paths = []
    with serving(path_recorder(paths)) as port:
        Collector(traces_url(f"http://127.0.0.1:{port}{path}?token=a/")).export({})
    assert paths == ["/v1/traces?token=a/"]


def test_spaces_and_control_characters_in_a_url_are_percent_encoded():
    paths = []
    with serving(path_recorder(paths)) as port:
        post_json(f"http://127.0.0.1:{port}/a b/é?auth=Bearer x\x01&encoded=%2F+", b"{}", 10)
    assert paths == ["/a%20b/%C3%A9?auth=Bearer%20x%01&encoded=%2F+"]
