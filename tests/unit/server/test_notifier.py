"""Alert delivery by webhook and by mail."""

from __future__ import annotations

import socketserver

import pytest
from tests.support.notifications import MESSAGE, send_alert, serving
from tests.support.webhook_server import webhook_server

from comity.server import notifier


def test_webhook_receives_json_when_another_address_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notifier, "ATTEMPTS", 1)
    with webhook_server() as (address, bodies):
        delivered, notes = send_alert(f"http://127.0.0.1:1/dead {address}/hook")
    assert delivered
    assert bodies == [{"cluster": "shop", **MESSAGE}]
    assert [note["to"] for note in notes] == ["127.0.0.1"]
    assert send_alert("http://127.0.0.1:1/dead")[0] is False


def test_mail_has_alert_subject_and_text() -> None:
    lines: list[str] = []

    class Mail(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 here\r\n")
            inside = False
            for line in self.rfile:
                lines.append(line.decode().strip())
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
