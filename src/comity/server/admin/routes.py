"""The HTTP admin port: the dashboard, health, status, metrics, and changes to members and keyspaces.

Browsers let any page send simple requests to any address, including localhost. A request from a browser can
therefore change something only if it comes from the dashboard and a logged-in user.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import socket
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, NamedTuple

import hiredis
import msgspec

from comity.node.auth.acl import DEFAULT_USER_NAME
from comity.node.clients.audit import ADMINISTRATION, DENIED, LOGIN
from comity.node.runtime.config import check_node_id
from comity.node.runtime.request_memory import Use
from comity.node.runtime.spans import is_trace_id
from comity.node.status.redaction import hide_data
from comity.node.status.survey import Report
from comity.node.status.verdict import judge
from comity.observe.metrics import render_parts
from comity.parsing import TOO_DEEP, UnreadableText, is_json_too_deep
from comity.parsing.addresses import join_address
from comity.parsing.decoding import to_utf8
from comity.protocols.raft.conf_change import LEADER_IS_NEW
from comity.replica import (
    REASON_INVALID,
    AddMember,
    Done,
    Member,
    Operation,
    Outcome,
    PromoteMember,
    Refused,
    RemoveMember,
    ReplaceMembers,
    TransferLeadership,
)
from comity.security.passwords import matches_argon2
from comity.security.rights import Permissions
from comity.security.visibility import visible_diagnostics
from comity.server.admin.dashboard.actions import permitted_actions
from comity.server.admin.dashboard.pages import pages
from comity.server.admin.http import (
    HttpServer,
    Request,
    Response,
    error_response,
    json_response,
    text_response,
)
from comity.server.admin.key_browser.exposure import Exposure
from comity.server.admin.key_browser.routes import KeyBrowser
from comity.server.admin.logins import LOGOUT_PATH, ask_for_login, authorization_of, log_out
from comity.server.admin.probes import answer_probe
from comity.server.admin.rebinding import host_name, may_be_rebound
from comity.server.admin.turns import AdminTurns
from comity.server.listener import split_address
from comity.server.tls import Tls
from comity.store.command_table import TABLE
from comity.system.limits import usable_cpus
from comity.units import SECOND_NS

if TYPE_CHECKING:
    from comity.server.driver import AsyncioDriver

LOGIN_AUDIT_INTERVAL_NS = 60 * SECOND_NS
MAX_AUDITED_BODY_BYTES = 256
"""How much of a POST body is recorded in the audit log."""
MAX_ARGON2_CHECKS = 8
"""The limit on concurrent Argon2 password checks."""
MAX_CURSOR_DIGITS = 20
"""A `?since=` value with this many digits or more is treated as 0."""
REPLY_TIMEOUT_S = 15.0
NEW_LEADER_WAIT_S = 10.0
"""How much of that time a membership change may wait for a new leader's first commit."""
NEW_LEADER_RETRY_S = 0.02
JSON = "application/json"
PROBE_PATHS = frozenset({"/health", "/metrics"})
"""Paths that are served under any Host header, because load balancers and Prometheus send their own."""


type RouteHandler = Callable[[AdminPort, Request, Permissions], Awaitable[Response]]
READ_METHODS, WRITE_METHODS = ("GET", "HEAD"), ("POST",)


class KeyspaceRequest(msgspec.Struct):
    """The body of `POST /keyspaces`. `words` are the arguments of a KEYSPACE command."""

    words: list[str]


class AdminRoute(NamedTuple):
    """An HTTP route. `handler` is None for a static file. The user's ACL must allow `required_command`, which
    is empty if the handler runs a command as that user.
    """

    handler: RouteHandler | None
    methods: tuple[str, ...] = READ_METHODS
    required_command: tuple[bytes, ...] = (b"PING",)


DASHBOARD_ROUTE = AdminRoute(None, required_command=(b"COMITY.CLUSTER",))


def _verdict(status: dict[str, Any], cluster: dict[str, Any], rights: Permissions | None) -> dict[str, Any]:
    """Return the verdict on the cluster's health from one node's two statuses, for JSON."""
    own = Report(
        status["node"], msgspec.to_builtins(visible_diagnostics(rights, status), str_keys=True), cluster
    )
    verdict = judge([own if row["node"] == own.node else Report(row["node"]) for row in cluster["nodes"]])
    return verdict._asdict() | {"problems": [each._asdict() for each in verdict.problems]}


class AdminPort:
    """Serves the admin routes on the node's event loop. Work that grows with the cluster runs in `turns`."""

    def __init__(
        self,
        driver: AsyncioDriver,
        sockets: list[socket.socket],
        tls: Tls | None = None,
        allowed_hosts: Collection[str] = (),
        exposure: Exposure | None = None,
    ) -> None:
        self.driver = driver
        self.allowed_hosts = frozenset(map(host_name, allowed_hosts))
        self.tls = tls
        self._argon2_pool = ThreadPoolExecutor(usable_cpus(), "comity-argon2")
        """Each running check takes 32 MiB, so no more run than there are CPUs for."""
        self._argon2_checks: set[asyncio.Future[bool]] = set()
        self._audit_interval = 0
        self._audited_logins: set[tuple[bytes, str]] = set()
        self.turns = AdminTurns()
        self.key_browser = KeyBrowser(driver, exposure or Exposure(), self.allowed_hosts)
        self.server = HttpServer(sockets, self.respond, driver.log_event, tls)
        driver.host.context.memory.track(Use.TRANSIT, self.server.unsent_bytes)

    def close(self) -> None:
        """Stop serving."""
        self.server.close()
        self.turns.close()
        self._argon2_pool.shutdown(wait=False, cancel_futures=True)

    async def respond(self, request: Request) -> Response:
        """Authenticate, authorize and dispatch one request."""
        if probe_response := answer_probe(self.driver.host, request):
            return probe_response
        if not self.driver.host.clients.rate_limiter.allows(request.remote):
            return error_response(403, "your address is not in the comity-allow list")
        if request.path == LOGOUT_PATH:
            return log_out(request)
        rights, audit = await self._authenticate(request), self.driver.host.clients.audit
        address = join_address(request.remote, "admin")
        if rights is None:
            self.driver.enter(lambda: audit.record(LOGIN, b"", address, request.path, allowed=False))
            return ask_for_login(request)
        if authorization_of(request):
            self._audit_login(rights.name, address)
        route = ROUTES.get(request.path) or (DASHBOARD_ROUTE if request.path in pages() else None)
        required = list(route.required_command) if route is not None else [b"PING"]
        if required and rights.denial(TABLE[required[0]], required) is not None:
            self.driver.enter(lambda: audit.record(DENIED, rights.name, address, request.path, allowed=False))
            return error_response(
                403, f"permission denied: this request requires {b' '.join(required).decode()}"
            )
        if rejection := check_browser_request(request, rights.user.nopass, self.allowed_hosts):
            return rejection
        if route is None:
            return error_response(404, f"not found; available paths: /, {', '.join(ROUTES)}")
        if request.method not in route.methods:
            return error_response(405, f"method not allowed; use {route.methods[0]}")
        if route.handler is None:
            return pages()[request.path]
        if route.methods == WRITE_METHODS:
            description = request.path[1:]
            # A backend's URL can have a password. The KEYSPACE command has its own record, which omits that.
            if route.handler is not AdminPort.keyspaces:
                description += " " + request.body[:MAX_AUDITED_BODY_BYTES].decode("utf-8", "backslashreplace")
            self.driver.enter(lambda: audit.record(ADMINISTRATION, rights.name, address, description))
        return await route.handler(self, request, rights)

    def _audit_login(self, user: bytes, address: str) -> None:
        """Each request is a login, so record one for each user and address in each interval."""
        host = self.driver.host
        if (interval := host.context.now_ns // LOGIN_AUDIT_INTERVAL_NS) != self._audit_interval:
            self._audit_interval, self._audited_logins = interval, set()
        if (user, address) not in self._audited_logins:
            self._audited_logins.add((user, address))
            self.driver.enter(lambda: host.clients.audit.record(LOGIN, user, address, "admin port"))

    async def _authenticate(self, request: Request) -> Permissions | None:
        """Return the permissions of the request's user, or None if authentication fails."""
        host = self.driver.host
        kind, _, credentials = authorization_of(request).partition(" ")
        if not kind:
            default = host.access.users[DEFAULT_USER_NAME]
            return default if default.user.enabled and default.user.nopass else None
        name, password = DEFAULT_USER_NAME, credentials.strip().encode("latin-1")
        if kind.lower() == "basic":
            try:
                name, _, password = base64.b64decode(password, validate=True).partition(b":")
            except binascii.Error:
                return None
        found = self.driver.enter(host.authenticator.check_credentials, request.remote, name, password)
        if found is None or found.rejection:
            return None
        rights = found.permissions
        if found.argon2_hashes:
            if len(self._argon2_checks) >= MAX_ARGON2_CHECKS:
                return None
            checked = asyncio.get_running_loop().run_in_executor(
                self._argon2_pool, matches_argon2, found.argon2_hashes, password
            )
            self._argon2_checks.add(checked)
            checked.add_done_callback(self._argon2_checks.discard)
            rights = (
                host.authenticator.permissions_if_unchanged(name, found.argon2_hashes)
                if await checked
                else None
            )
            if rights is not None:
                self.driver.enter(host.authenticator.cache_verified, name, found.argon2_hashes, password)
        self.driver.enter(
            lambda: host.authenticator.record_attempt(request.remote, name, matched=rights is not None)
        )
        return rights

    def _data_rights(self, request: Request, rights: Permissions) -> Permissions | None:
        """Return the permissions that decide which keys a response may name, or None if it may name none."""
        return None if self.key_browser.refusal(request, rights) else self.driver.host.access.current(rights)

    async def health(self, request: Request, rights: Permissions) -> Response:
        """Respond with 200 if this node can serve every keyspace, and otherwise with 503 and the reason."""
        healthy, text = await self.turns.run(self.driver.host.health)
        text = visible_diagnostics(self._data_rights(request, rights), text)
        return text_response(text + "\n", 200 if healthy else 503)

    async def status(self, request: Request, rights: Permissions) -> Response:
        """Respond with the JSON that `comity status` shows."""
        status = await self.turns.run(self.driver.host.status)
        own = status.get("addresses", {}).get(status["node"])
        if own is not None and not own["redis"]:
            # A member can be added without a Redis address. Its own settings still have one.
            members = self.driver.host.config.members
            own["redis"] = next((each.redis for each in members if each.node == status["node"]), "")
        visible = await self.turns.run(visible_diagnostics, self._data_rights(request, rights), status)
        return await self.turns.run(json_response, visible)

    async def metrics(self, request: Request, rights: Permissions) -> Response:
        """Respond with the metrics in the Prometheus text format."""
        peers = self.driver.peers
        dropped = peers.auth.frames_dropped + self.driver.host.context.flow.dropped
        parts = await self.turns.collect(render_parts(self.driver.host, dropped, peers.rejected_connections))
        return Response(200, b"".join(parts), "text/plain; version=0.0.4; charset=utf-8")

    async def cluster(self, request: Request, rights: Permissions) -> Response:
        """Respond with the dashboard's data, including the events after `?since=`.

        The key `user` is non-empty only for a user who logged in with a password, and only then does
        `permitted` have the changes that the page offers.
        """
        since, status_collector = request.query.removeprefix("since="), self.driver.host.cluster_status
        self.driver.deliver(status_collector.poll_peers)
        # Called outside `enter`, so that an error here fails only this request and not the node.
        status = await self.turns.run(
            status_collector.to_json,
            int(since) if since.isdecimal() and len(since) < MAX_CURSOR_DIGITS else 0,
        )
        status = await self.turns.run(hide_data, status, self._data_rights(request, rights))
        own = await self.turns.run(self.driver.host.status)
        status["verdict"] = await self.turns.run(_verdict, own, status, self._data_rights(request, rights))
        known = bool(authorization_of(request)) and not rights.user.nopass
        status["permitted"] = (
            await self.turns.run(permitted_actions, rights, status["keyspaces"]) if known else {}
        )
        user = rights.name.decode(errors="replace") if known else ""
        groups = status_collector.metadata.catalogue.keyspaces
        status["shard_names"] = {group.number: name for name, group in groups.items()}
        last_seen_s = self.driver.host.history.last_seen_s()
        for row in status["nodes"]:
            row["last_seen_s"] = last_seen_s.get(row["node"])
        return await self.turns.run(json_response, {"user": user, "anybody": rights.user.nopass, **status})

    async def history(self, request: Request, rights: Permissions) -> Response:
        """Respond with the samples of all nodes between the Unix times `?from=` and `?to=`, in seconds."""
        bounds = {"from": 0, "to": 10**MAX_CURSOR_DIGITS}
        for name, _, value in (part.partition("=") for part in request.query.split("&") if part):
            if name not in bounds or not value.isdecimal() or len(value) >= MAX_CURSOR_DIGITS:
                return error_response(400, "the parameters are ?from= and ?to=, in whole Unix seconds")
            bounds[name] = int(value)
        history = self.driver.host.history
        self.driver.deliver(history.catch_up)
        return Response(200, await self.turns.run(history.to_json, bounds["from"], bounds["to"]), JSON)

    async def trace(self, request: Request, rights: Permissions) -> Response:
        """Respond with the spans of the trace `?id=`, collected from all nodes."""
        name = request.query.removeprefix("id=")
        if not is_trace_id(name):
            return error_response(400, "?id= must be a trace ID of 32 hexadecimal digits")
        together = self.driver.host.trace_collector
        self.driver.deliver(together.request_spans, name)
        return await self.turns.run(lambda: json_response(together.trace(name)))

    async def keyspaces(self, request: Request, rights: Permissions) -> Response:
        """Run a KEYSPACE command, such as `{"words": ["ALTER", "orders", "SHARDS", "8"]}`, as this user."""
        try:
            args = msgspec.json.decode(_json_body(request), type=KeyspaceRequest).words
        except (msgspec.DecodeError, ValueError) as error:
            return error_response(400, f"invalid request: {error}")
        reader = hiredis.Reader()
        answered: asyncio.Future[object] = self.driver.loop.create_future()

        def receive(data: bytes) -> None:
            reader.feed(data)
            if not answered.done() and (answer := reader.gets()) is not False:
                answered.set_result(answer)

        client = self.driver.clients.loopback(receive, rights.name)
        try:
            client.send(hiredis.pack_command(("KEYSPACE", *args)))  # type: ignore[arg-type]
            answer = await asyncio.wait_for(answered, REPLY_TIMEOUT_S)
        except TimeoutError:
            return error_response(
                504,
                f"timed out after {REPLY_TIMEOUT_S:g} s; the command may have taken effect, so check "
                "before retrying",
            )
        finally:
            client.close()
        if isinstance(answer, hiredis.ReplyError):
            return error_response(409, str(answer))
        return json_response({"done": True})

    async def members(self, request: Request, rights: Permissions) -> Response:
        """Change a group's members or leader.

        The body is `{"action": add|promote|remove|replace|transfer, "node": N, "peer": ..., "redis": ...}`.
        `replace` takes the list `voters` instead of `node`. `keyspace` names the group, by default `default`.
        `add` takes `"gateway": true` for a gateway, which needs `"with_database_0": true` if it would store
        that database. A removal that loses a keyspace needs `"accept_loss": true`.
        """
        try:
            body: dict[str, Any] = msgspec.json.decode(_json_body(request), type=dict[str, Any])
            operation = _parse_member_operation(body)
            group = str(body.get("keyspace", "default"))
            as_gateway = msgspec.convert(body.get("gateway", False), bool)
            accept_loss = msgspec.convert(body.get("accept_loss", False), bool)
            gets_no_data = as_gateway and not msgspec.convert(body.get("with_database_0", False), bool)
            roles = self.driver.host.reconciler.gateway_roles
            if gets_no_data and (reason := roles.data_rejection(operation)):
                return json_response({"error": reason, "reason": REASON_INVALID}, 409)
            change = self._administer(group, operation, as_gateway, accept_loss)
            outcome = await asyncio.wait_for(change, REPLY_TIMEOUT_S)
        except (msgspec.DecodeError, UnicodeDecodeError, KeyError, ValueError, TypeError) as error:
            return error_response(400, f"invalid request: {error}")
        except TimeoutError:
            return error_response(
                504,
                f"timed out after {REPLY_TIMEOUT_S:g} s; the change may have taken effect, so check "
                "/status before retrying",
            )
        if isinstance(outcome, Done):
            return json_response({"done": True})
        if isinstance(outcome, Refused):
            leader = self.driver.host.peers.member(outcome.leader) if outcome.leader else None
            return json_response(
                {
                    "error": outcome.detail or outcome.reason,
                    "reason": outcome.reason,
                    "leader": outcome.leader,
                    "leader_redis": leader.redis if leader is not None else "",
                },
                409,
            )
        return error_response(500, f"the outcome is unknown: {outcome}")

    async def _administer(
        self, group: str, operation: Operation, as_gateway: bool, accept_loss: bool
    ) -> Outcome:
        deadline_s = self.driver.loop.time() + NEW_LEADER_WAIT_S
        while True:
            outcome = await self._administer_once(group, operation, as_gateway, accept_loss)
            is_early = isinstance(outcome, Refused) and outcome.detail == LEADER_IS_NEW
            if not is_early or self.driver.loop.time() >= deadline_s:
                return outcome
            await asyncio.sleep(NEW_LEADER_RETRY_S)

    async def _administer_once(
        self, group: str, operation: Operation, as_gateway: bool, accept_loss: bool
    ) -> Outcome:
        host = self.driver.host
        if group.encode() not in host.router.by_name:
            raise ValueError(f"unknown keyspace {group!r}")
        future: asyncio.Future[Outcome] = self.driver.loop.create_future()

        def done(outcome: Outcome) -> None:
            if not future.done():
                future.set_result(outcome)

        self.driver.deliver(host.administer, group, operation, done, as_gateway, accept_loss)
        return await future


ROUTES = {
    "/health": AdminRoute(AdminPort.health),
    "/status": AdminRoute(AdminPort.status, required_command=(b"COMITY.STATUS",)),
    "/cluster": AdminRoute(AdminPort.cluster, required_command=(b"COMITY.CLUSTER",)),
    "/history": AdminRoute(AdminPort.history, required_command=(b"COMITY.CLUSTER",)),
    "/trace": AdminRoute(AdminPort.trace, required_command=(b"COMITY.SPANS",)),
    "/keys": AdminRoute(
        lambda port, *args: port.key_browser.keys(*args), required_command=(b"COMITY.CLUSTER",)
    ),
    "/key": AdminRoute(
        lambda port, *args: port.key_browser.key(*args), required_command=(b"COMITY.CLUSTER",)
    ),
    "/metrics": AdminRoute(AdminPort.metrics, required_command=(b"INFO",)),
    "/members": AdminRoute(AdminPort.members, WRITE_METHODS, (b"KEYSPACE", b"ALTER", b"default")),
    "/keyspaces": AdminRoute(AdminPort.keyspaces, WRITE_METHODS, ()),
}


def check_browser_request(
    request: Request, allow_anonymous: bool = False, allowed_hosts: Collection[str] = ()
) -> Response | None:
    """Return an error response for a possible CSRF or DNS rebinding request, and otherwise None.

    `allow_anonymous` is True if the user needs no password. `allowed_hosts` are further accepted Host names,
    in lower case.
    """
    headers = request.headers
    host = headers.get("host", "")
    if "origin" in headers:
        # Browsers send Origin with every state-changing or cross-origin request.
        if headers["origin"].partition("://")[2] != host:
            return error_response(
                403, f"cross-origin requests are not allowed; this request is from {headers['origin']}"
            )
        if request.method == "POST" and (allow_anonymous or "authorization" not in headers):
            return error_response(403, "changes from a browser require a user with a password")
    if request.path not in PROBE_PATHS and may_be_rebound(host, request.local, allowed_hosts):
        return error_response(
            421,
            f"the host {host!r} is not allowed on this port; use the address {request.local}, "
            "or add the name to the setting admin_hosts",
        )
    if request.method == "POST":
        media_type = headers.get("content-type", "").partition(";")[0].strip().lower()
        if media_type != JSON:
            return error_response(415, f"the body must be JSON, with Content-Type: {JSON}")
    return None


def _json_body(request: Request) -> bytes:
    """Return a request's body as UTF-8 that is safe to parse as JSON. Raises `ValueError`."""
    try:
        body = to_utf8(request.body)
    except UnreadableText:
        raise ValueError("the body is not UTF-8 text") from None
    if is_json_too_deep(body):
        raise ValueError(TOO_DEEP)
    return body


def _parse_member_operation(body: dict[str, Any]) -> Operation:
    action = body["action"]
    if action == "add":
        peer, redis = str(body["peer"]), str(body.get("redis", ""))
        split_address(peer)
        return AddMember(Member(_parse_node_id(body), peer, redis))
    if action == "promote":
        return PromoteMember(_parse_node_id(body))
    if action == "remove":
        return RemoveMember(_parse_node_id(body))
    if action == "replace":
        return ReplaceMembers(tuple(sorted(int(node) for node in body["voters"])))
    if action == "transfer":
        return TransferLeadership(int(body.get("node", 0)))
    raise ValueError(f"unknown action {action!r}; use add, promote, remove, replace or transfer")


def _parse_node_id(body: dict[str, Any]) -> int:
    node = int(body["node"])
    check_node_id(node)
    return node
