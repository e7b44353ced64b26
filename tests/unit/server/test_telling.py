"""Somebody is told of an alert: by JSON, by mail, and by whichever address works."""

from __future__ import annotations

import asyncio
import json
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.posts import posts

from comity.server import notifier
from comity.server.host_loop import HostLoop

MESSAGE = {"alert": "slow-disk", "subject": "node 2", "text": "slow", "firing": True, "node": 1}


@contextmanager
def served(server: socketserver.TCPServer) -> Iterator[int]:
    """Until the test is over; its port."""
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield int(server.server_address[1])
        finally:
            server.shutdown()
            thread.join()


def told(addresses: str) -> tuple[bool, list[dict[str, Any]]]:
    """Whether anybody was told, and what is noted of those who were not."""
    notes: list[dict[str, Any]] = []

    async def main() -> bool:
        loop = asyncio.get_running_loop()
        done: asyncio.Future[bool] = loop.create_future()
        shell = SimpleNamespace(
            loop=loop,
            note=lambda event, **fields: notes.append(fields),
            tell=lambda stimulus, *given: stimulus(*given),
        )
        teller = notifier.AlertNotifier("shop", cast("HostLoop", shell))
        teller.tell(addresses, json.dumps(MESSAGE).encode(), done.set_result)
        return await asyncio.wait_for(done, 20)

    return asyncio.run(main()), notes


def test_a_web_address_gets_json_also_where_another_one_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notifier, "ATTEMPTS", 1)
    with posts() as (address, heard):
        anybody, notes = told(f"http://127.0.0.1:1/dead {address}/hook")
    assert anybody
    assert heard == [{"cluster": "shop", **MESSAGE}]
    assert [note["to"] for note in notes] == ["127.0.0.1"]
    assert told("http://127.0.0.1:1/dead")[0] is False


def test_a_mail_says_what_it_is_about() -> None:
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

    with served(socketserver.TCPServer(("127.0.0.1", 0), Mail)) as port:
        assert told(f"smtp://127.0.0.1:{port}/ops@example.org") == (True, [])
    assert "Subject: comity shop: slow-disk, node 2" in lines
    assert "To: ops@example.org" in lines
    assert "node 2: slow" in lines
