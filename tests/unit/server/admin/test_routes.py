"""The admin port: its responses, and its defences against cross-site, oversized and slow requests."""

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest
from tests.support.memory_client import started

from comity.node.auth.acl import DEFAULT_USER_NAME
from comity.node.runtime.request_memory import RequestMemory
from comity.replica import Done, TransferLeadership
from comity.security.rights import Permissions
from comity.security.users import DEFAULT_USER
from comity.server.admin import http
from comity.server.admin.http import MAX_BODY_BYTES, Request
from comity.server.admin.logins import PLACEHOLDER
from comity.server.admin.routes import ROUTES, AdminPort, check_browser_request
from comity.server.driver import AsyncioDriver
from comity.server.listener import bind

MEMBERSHIP_REQUEST = b'{"action": "promote", "node": 2}'


class Admin:
    """An admin port on a fake node that records and accepts every membership operation."""

    def __init__(self) -> None:
        self.operations: list[Any] = []
        self.audited: list[str] = []
        host = SimpleNamespace(
            access=SimpleNamespace(users={DEFAULT_USER_NAME: Permissions(DEFAULT_USER_NAME, DEFAULT_USER)}),
            context=SimpleNamespace(memory=RequestMemory(1 << 30), now_ns=0),
            health=lambda: (True, "ready"),
            status=lambda: {"node": 1},
            router=SimpleNamespace(by_name={b"default": None}),
            administer=self.administer,
            reconciler=SimpleNamespace(gateway_roles=None),
            history=SimpleNamespace(catch_up=lambda: None, to_json=lambda *bounds: b"[%d, %d]" % bounds),
            authenticator=SimpleNamespace(
                check_credentials=lambda *who: SimpleNamespace(
                    rejection="", argon2_hashes=None, permissions=Permissions(DEFAULT_USER_NAME, DEFAULT_USER)
                ),
                record_attempt=lambda *who, matched: None,
            ),
            clients=SimpleNamespace(
                rate_limiter=SimpleNamespace(allows=lambda address: True),
                audit=SimpleNamespace(record=lambda *words, allowed=True: self.audited.append(words[-1])),
            ),
        )
        driver = SimpleNamespace(
            loop=asyncio.get_running_loop(),
            host=host,
            log_event=lambda *given, **fields: None,
            deliver=lambda handler, *args: handler(*args),
            enter=lambda handler, *args: handler(*args),
        )
        self.port = AdminPort(cast("AsyncioDriver", driver), bind("127.0.0.1:0", "admin", "--admin"))
        self.number = self.port.server.listener.port

    def administer(self, group: str, operation: Any, done: Callable[[Any], None], *_choices: bool) -> None:
        self.operations.append(operation)
        done(Done())

    async def request(self, data: bytes) -> tuple[int, dict[str, str], bytes]:
        """Send raw bytes, and return the response's status, headers and body."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.number)
        writer.write(data)
        async with asyncio.timeout(10):
            answer = await reader.read()
        writer.close()
        head, _, body = answer.partition(b"\r\n\r\n")
        lines = head.decode().split("\r\n")
        return int(lines[0].split()[1]), dict(line.split(": ", 1) for line in lines[1:]), body


def run(body: Callable[[Admin], Awaitable[None]]) -> None:
    async def main() -> None:
        admin = Admin()
        try:
            await body(admin)
        finally:
            admin.port.close()

    asyncio.run(main())


def request(line: str, body: bytes = b"", **headers: str) -> bytes:
    given = {"Host": "localhost", "Content_Length": str(len(body)), **headers}
    head = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in given.items() if value)
    return f"{line} HTTP/1.1\r\n{head}\r\n".encode() + body


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("sent", "status", "output"),
    [
        (request("GET /health"), 200, b"ready\n"),
        (request("GET /status?now"), 200, b'"node": 1'),
        (b"GET /health HTTP/1.0\r\n\r\n", 200, b"ready\n"),
        (request("POST /members", MEMBERSHIP_REQUEST, Content_Type="application/json"), 200, b'"done": true'),
        (
            request("POST /members", MEMBERSHIP_REQUEST, Content_Type="Application/JSON; charset=utf-8"),
            200,
            b"done",
        ),
        (request("GET /history?from=1&to=2"), 200, b"[1, 2]"),
        (request("GET /history?from=yesterday"), 400, b"whole Unix seconds"),
        (request("GET /history?to=" + "9" * 5000), 400, b"whole Unix seconds"),
        (request("GET /members"), 405, b"use POST"),
        (request("POST /health", b"{}", Content_Type="application/json"), 405, b"use GET"),
        (request("GET /"), 200, b"<!doctype html>"),
        (request("GET /dashboard/main.js", Origin="http://localhost"), 200, b"import"),
        (request("GET /dashboard/../admin.py"), 404, b"available paths: /, /health"),
        (request("POST /", b"{}", Content_Type="application/json"), 405, b"use GET"),
        (request("POST /members", b"{", Content_Type="application/json"), 400, b"invalid request"),
        (
            request("POST /members", b'{"a": "\xff"}', Content_Type="application/json"),
            400,
            b"invalid request",
        ),
        (b"rubbish\r\n\r\n", 400, b"malformed HTTP request"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"x" * 40_000, 431, b"malformed HTTP request"),
    ],
)
def test_request_gets_expected_status_and_body(sent: bytes, status: int, output: bytes) -> None:
    async def body(admin: Admin) -> None:
        found = await admin.request(sent)
        assert found[0] == status
        assert output in found[2]
        assert found[1]["content-length"] == str(len(found[2]))

    run(body)


@pytest.mark.parametrize("path", ["/members", "/keyspaces"])
def test_deeply_nested_body_is_rejected_with_the_limit(path: str) -> None:
    async def body(admin: Admin) -> None:
        sent = request(f"POST {path}", b'{"a":' + b"[" * 50_000, Content_Type="application/json")
        status, _, output = await admin.request(sent)
        assert status == 400
        assert b"more than 100 levels" in output

    run(body)


def test_audit_log_has_the_body_of_a_membership_change_but_no_backend_password() -> None:
    def loopback(receive: Callable[[bytes], None], user: bytes) -> SimpleNamespace:
        return SimpleNamespace(send=lambda command: receive(b"-ERR no\r\n"), close=lambda: None)

    async def body(admin: Admin) -> None:
        cast("Any", admin.port.driver).clients = SimpleNamespace(loopback=loopback)
        words = b'{"words": ["STORED", "postgresql://shop:planted@db/shop"]}'
        await admin.request(request("POST /keyspaces", words, Content_Type="application/json"))
        await admin.request(request("POST /members", MEMBERSHIP_REQUEST, Content_Type="application/json"))
        assert admin.audited == ["keyspaces", f"members {MEMBERSHIP_REQUEST.decode()}"]

    run(body)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_membership_change_waits_for_a_new_leaders_first_commit(monkeypatch, has_quorum) -> None:
    cluster = started(3)
    successor = next(node for node, host in cluster.hosts.items() if not host.default.is_leader)
    leader = cluster.hosts[successor].default.leader

    def silence_new_leader(node, _turn):
        if node == successor and cluster.hosts[node].default.is_leader:
            cluster.cut |= {(node, other) for other in cluster.hosts}

    with patch.object(cluster, "turned", silence_new_leader):
        cluster.hosts[leader].administer("default", TransferLeadership(successor), lambda _: None)
        cluster.turn(leader)
    assert cluster.hosts[successor].default.is_leader
    if has_quorum:
        cluster.cut.clear()
    else:
        monkeypatch.setattr("comity.server.admin.routes.NEW_LEADER_WAIT_S", 0)

    def administer(*args):
        cluster.hosts[successor].administer(*args)
        cluster.turn(successor)
        cluster.run(100)

    async def body(admin: Admin) -> None:
        host = admin.port.driver.host
        host.administer, host.peers = administer, cluster.hosts[successor].peers
        change = b'{"action": "remove", "node": %d}' % leader
        status, _, _ = await admin.request(request("POST /members", change, Content_Type="application/json"))
        assert status == (200 if has_quorum else 409)

    run(body)
    assert (leader in cluster.hosts[successor].default.core.members.voters) != has_quorum


def test_head_request_gets_no_body() -> None:
    async def body(admin: Admin) -> None:
        assert await admin.request(request("HEAD /health")) == (
            200,
            {"content-type": "text/plain; charset=utf-8", "content-length": "6", "connection": "close"},
            b"",
        )

    run(body)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Content_Type": "text/plain"}, 415),
        ({"Content_Type": "application/x-www-form-urlencoded"}, 415),
        ({}, 415),
        ({"Content_Type": "application/json", "Origin": "http://evil.example"}, 403),
        ({"Content_Type": "application/json", "Origin": "null"}, 403),
        ({"Content_Type": "application/json", "Origin": "http://localhost"}, 403),
        (
            {"Content_Type": "application/json", "Origin": "http://localhost", "Authorization": "Bearer any"},
            403,
        ),
        ({"Content_Type": "application/json", "Host": "evil.example:7201"}, 421),
    ],
)
def test_cross_site_request_is_rejected(headers: dict[str, str], status: int) -> None:
    async def body(admin: Admin) -> None:
        found, _, output = await admin.request(request("POST /members", MEMBERSHIP_REQUEST, **headers))
        assert found == status
        assert json.loads(output)["error"]
        assert admin.operations == []

    run(body)


@pytest.mark.parametrize(
    ("host", "local", "accepted"),
    [
        ("127.0.0.1:7201", "127.0.0.1", True),
        ("localhost:7201", "127.0.0.1", True),
        ("[::1]:7201", "::1", True),
        ("::1", "::1", True),
        ("a.localhost", "127.0.0.1", True),
        ("box", "127.0.1.1", True),
        ("", "127.0.0.1", True),
        ("evil.example", "127.0.0.1", False),
        ("evil.example", "::1", False),
        ("evil.example.:80", "127.0.0.1", False),
        ("node1.example.org:7201", "10.0.0.1", True),
    ],
)
def test_loopback_listener_accepts_only_local_host_names(host: str, local: str, accepted: bool) -> None:
    incoming = Request(method="GET", path="/status", headers={"host": host}, body=b"", local=local)
    assert (check_browser_request(incoming) is None) == accepted


@pytest.mark.parametrize(
    ("path", "host", "accepted"),
    [
        ("/health", "proxy.example.org", True),
        ("/metrics", "proxy.example.org:443", True),
        ("/status", "proxy.example.org", False),
        ("/health/../status", "proxy.example.org", False),
        ("/status", "comity.example.org", True),
        ("/status", "Comity.Example.ORG.:8443", True),
        ("/status", "a.comity.example.org", False),
        ("/status", "comity.example.org.other.example", False),
    ],
)
def test_host_check_exempts_health_metrics_and_allowed_hosts(path, host, accepted) -> None:
    incoming = Request(method="GET", path=path, headers={"host": host}, body=b"", local="127.0.0.1")
    rejection = check_browser_request(incoming, allowed_hosts={"comity.example.org"})
    assert (rejection is None) == accepted
    assert accepted or (rejection.status == 421 and b"admin_hosts" in rejection.body)


def test_oversized_body_is_rejected_whether_announced_or_chunked() -> None:
    async def body(admin: Admin) -> None:
        announced = request("POST /members", Content_Type="application/json", Content_Length="600000000")
        assert (await admin.request(announced))[0] == 413
        chunked = request(
            "POST /members", Content_Type="application/json", Content_Length="", Transfer_Encoding="chunked"
        )
        piece = b"4000\r\n" + bytes(0x4000) + b"\r\n"
        assert (await admin.request(chunked + piece * (MAX_BODY_BYTES // 0x4000 + 1)))[0] == 413

    run(body)


def test_rejection_reaches_client_that_is_still_sending() -> None:
    async def body(admin: Admin) -> None:
        size = 20 << 20
        found = await admin.request(request("POST /members", bytes(size), Content_Type="application/json"))
        assert found[0] == 413

    run(body)


def test_slow_connections_do_not_block_other_requests() -> None:
    async def body(admin: Admin) -> None:
        slow = [
            await asyncio.open_connection("127.0.0.1", admin.number) for _ in range(3 * http.MAX_CONNECTIONS)
        ]
        for _, writer in slow:
            writer.write(b"GET /he")
        assert (await admin.request(request("GET /health")))[0] == 200
        assert len(admin.port.server.exchanges) <= http.MAX_CONNECTIONS
        for _, writer in slow:
            writer.close()

    run(body)


def test_incomplete_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "REQUEST_TIMEOUT_S", 0.05)

    async def body(admin: Admin) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", admin.number)
        writer.write(b"GET /he")
        async with asyncio.timeout(5):
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
        writer.close()

    run(body)


@pytest.mark.parametrize("path", ["/cluster", "/history"])
def test_dashboard_data_requires_a_login(path: str) -> None:
    async def body(admin: Admin) -> None:
        disabled = SimpleNamespace(user=SimpleNamespace(enabled=False))
        admin.port.driver.host.access.users[DEFAULT_USER_NAME] = cast("Permissions", disabled)
        assert (await admin.request(request(f"GET {path}")))[0] == 401
        assert ROUTES[path].required_command == (b"COMITY.CLUSTER",)

    run(body)


@pytest.mark.parametrize(
    ("path", "headers", "status", "challenge"),
    [
        ("/", {}, 401, "Basic"),
        ("/keys", {"X_Requested_With": "curl"}, 401, "Basic"),
        ("/cluster", {"X_Requested_With": "dashboard"}, 401, "Bearer"),
        ("/", {"Authorization": PLACEHOLDER}, 401, "Basic"),
        ("/logout", {"Authorization": "Bearer valid"}, 401, "Basic"),
        ("/logout", {"Authorization": PLACEHOLDER}, 200, ""),
    ],
)
def test_logout_accepts_only_credentials_that_open_nothing(path, headers, status, challenge) -> None:
    async def body(admin: Admin) -> None:
        disabled = SimpleNamespace(user=SimpleNamespace(enabled=False))
        admin.port.driver.host.access.users[DEFAULT_USER_NAME] = cast("Permissions", disabled)
        found, answered, _ = await admin.request(request(f"GET {path}", **headers))
        assert (found, answered.get("www-authenticate", "").partition(" ")[0]) == (status, challenge)

    run(body)
