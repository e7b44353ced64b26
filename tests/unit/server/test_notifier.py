"""Alert delivery by webhook and by mail."""

import base64
import json
import re
import socket
import socketserver
from collections.abc import Iterator
from email import message_from_string, policy
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from tests.support.notifications import MESSAGE, send_alert, send_alerts, serving
from tests.support.webhook_server import webhook_server

from comity.server import notifier
from comity.version import __version__


@pytest.fixture
def dead() -> Iterator[str]:
    """An address that refuses connections."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


def test_webhook_receives_json_when_another_address_is_down(dead: str) -> None:
    with webhook_server() as (address, bodies):
        delivered, notes = send_alert(f"http://{dead}/dead {address}/hook")
    assert not delivered
    assert bodies == [{"cluster": "shop", **MESSAGE, "text": "comity shop: slow-disk, node 2: slow"}]
    assert [note["to"] for note in notes] == ["127.0.0.1"]
    assert send_alert(f"http://{dead}/dead")[0] is False


def receiver(requests: list, statuses: dict[str, list[int]]) -> HTTPServer:
    """Return a server that gives these statuses for each path, and then 200."""

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append((self.path, body["text"], self.headers["User-Agent"]))
            self.send_response(status := (statuses.get(self.path) or [200]).pop(0))
            if status == 429:
                self.send_header("Retry-After", "80")
            self.end_headers()

    return HTTPServer(("127.0.0.1", 0), Hook)


def test_only_a_busy_destination_gets_a_retry_and_not_before_it_has_asked_for_it(monkeypatch) -> None:
    requests, clock = [], SimpleNamespace()
    monkeypatch.setattr(notifier, "time", clock)

    def attempts():
        for now_s in (0, 79, 81):
            clock.monotonic = lambda now_s=now_s: now_s
            yield MESSAGE

    with serving(receiver(requests, {"/pager": [429]})) as port:
        outcomes, notes = send_alerts(
            f"http://127.0.0.1:{port}/pager http://127.0.0.1:{port}/chat", attempts()
        )
    assert (outcomes, len(notes)) == ([False, False, True], 1)
    assert sorted(path for path, *_ in requests) == ["/chat", "/pager", "/pager"]


def test_rejected_message_does_not_hold_up_another_whose_text_says_what_was_resolved() -> None:
    requests, resolved = [], MESSAGE | {"subject": "node 3", "text": "resolved", "firing": False}
    with serving(receiver(requests, {"/": [400]})) as port:
        assert send_alerts(f"http://127.0.0.1:{port}/", [MESSAGE, MESSAGE, resolved])[0] == [
            False,
            False,
            True,
        ]
    assert requests[1:] == [("/", "comity shop: resolved: slow-disk, node 3", f"comity/{__version__}")]


def test_two_failures_on_one_host_are_no_delivery(dead: str) -> None:
    delivered, notes = send_alert(f"http://{dead}/one http://{dead}/two")
    assert (delivered, len(notes)) == (False, 2)


@pytest.mark.parametrize(
    ("userinfo", "credentials"),
    [("me:hunter2@", "me:hunter2"), ("m%40e:a%2F:@%C3%A4@", "m@e:a/:@ä"), ("token@", "token:"), ("", "")],
)
def test_webhook_credentials_are_sent_as_basic_authentication(userinfo: str, credentials: str) -> None:
    requests = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            requests.append((self.path, self.headers["Host"], self.headers["Authorization"]))
            self.send_response(204)
            self.end_headers()

    with serving(HTTPServer(("127.0.0.1", 0), Hook)) as port:
        assert send_alert(f"http://{userinfo}127.0.0.1:{port}/@ops?a=b") == (True, [])
    header = f"Basic {base64.b64encode(credentials.encode()).decode()}" if credentials else None
    assert requests == [("/@ops?a=b", f"127.0.0.1:{port}", header)]


@pytest.mark.parametrize(
    "url",
    [
        "http://me:hunter2@{}/hook",
        "http://{}/hunter2\x01",
        "http://127.0.0.1:hunter2/rest@{}/hook",
        "smtp://127.0.0.1:hunter2/rest@{}/ops@example.org",
    ],
)
def test_failed_delivery_logs_no_credentials(dead: str, url: str) -> None:
    delivered, (note,) = send_alert(url.format(dead))
    assert not delivered
    assert "hunter2" not in str(note)


def test_mail_has_subject_text_date_and_message_id() -> None:
    lines: list[str] = []

    class Mail(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 here\r\n")
            inside = False
            for line in self.rfile:
                lines.append(line.decode().rstrip())
                if inside:
                    inside = lines[-1] != "."
                    if inside:
                        continue
                word = lines[-1].lower()
                inside = word == "data"
                self.wfile.write(
                    {"data": b"354 go on\r\n", "quit": b"221 bye\r\n"}.get(word, b"250 fine\r\n")
                )

    with serving(socketserver.TCPServer(("127.0.0.1", 0), Mail)) as port:
        assert send_alert(f"smtp://127.0.0.1:{port}/ops@example.org") == (True, [])
    assert "Subject: comity shop: slow-disk, node 2" in lines
    assert "To: ops@example.org" in lines
    assert "node 2: slow" in lines
    mail = message_from_string("\n".join(lines[lines.index("data") + 1 :]), policy=policy.strict)
    assert mail["Date"].datetime.tzinfo is not None
    assert re.fullmatch(r"<[^@\s]+@[^@\s]+>", mail["Message-ID"].strip())
