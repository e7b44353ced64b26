"""Logins and permissions. The nodes decide both, as they do for their own clients, and the front remembers a
permission for a second.

A node signs each token, so every front accepts it. Before the front denies a call, or runs one that
`comity-audit-commands` selects, it has a node record that under the client's user and address.
"""

import asyncio
import base64
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.audit import Audit, Credential, is_from_earlier_release
from comity.etcd.connections import Word
from comity.etcd.link import Link
from comity.etcd.token_use import TokenUse
from comity.etcd.wire.calls import Caller, CallError, Stream, Streaming, Unary
from comity.security import tokens

REMEMBER_S = 1.0
MAX_REMEMBERED = 10_000
MAX_CREDENTIAL_BYTES = 4096

Needs = frozenset[bytes]
"""The commands that a caller must be allowed to run on the map."""
Handler = Callable[[Any], Awaitable[Any]]


def needs(*names: str) -> Needs:
    """Return the `Needs` for commands that are named without their prefix, such as "PUT"."""
    return frozenset(f"REV.{name}".encode() for name in names)


READ, PUT = needs("RANGE"), needs("PUT")
_MONITOR = frozenset({b"INFO"})
_LEFT_TO_IDLE_TOKENS = needs("RENEW")
"""Some releases of Patroni do not log in again for a renewal, and would give up their primary."""
_RECORDED_ONCE_PER_CHECK = needs("EVENTS")
"""Every watcher asks for it before each response."""


class _Identity(NamedTuple):
    """A reply to COMITY.IDENTIFY."""

    user: bytes
    commands: list[bytes]
    token: bytes
    has_other_users: int
    audited: Sequence[bytes] = ()
    is_aged: int = 0


class _Rights(NamedTuple):
    """The result of a caller's check."""

    until_s: float
    """The monotonic time until which it counts."""
    allowed: Needs
    unannounced: Needs
    """The allowed commands that run without an audit record."""
    credential: Credential | None
    """The credential that a node has accepted, or None if it has identified no user."""
    has_idle_token: bool = False


def _http_login(authorization: str) -> tuple[bytes, bytes]:
    kind, _, encoded = authorization.partition(" ")
    if kind.lower() != "basic":
        return b"default", authorization.encode("latin-1")
    try:
        name, _, password = base64.b64decode(encoded.strip(), validate=True).partition(b":")
    except ValueError:
        raise errors.invalid_token() from None
    return name, password


class Access:
    """Checks callers. With `needs_login`, it rejects anonymous ones even if the cluster admits them."""

    def __init__(self, link: Link, *, needs_login: bool) -> None:
        self._link, self._needs_login = link, needs_login
        self._remembered: dict[Caller, _Rights] = {}
        self._checks: dict[Caller, asyncio.Task[_Rights]] = {}
        """The checks that are under way, which concurrent calls share."""
        self._audit, self._tokens = Audit(link), TokenUse()
        self.methods: dict[str, Unary] = {"Authenticate": self._authenticate, "AuthStatus": self._status}

    def guard(self, handler: Handler, needed: Needs) -> Unary:
        """Return a method that calls `handler` with the requests of those who have these permissions."""
        return lambda request, caller: self.run(caller, needed, handler, request)

    def run(self, caller: Caller, needed: Needs, handler: Handler, request: Any) -> Awaitable[Any]:
        """Call a handler if the caller may. For a remembered caller, return the handler's own awaitable."""
        if self._is_remembered(caller, needed):
            return handler(request)
        return self._check_and_run(caller, needed, handler, request)

    def keeping_token(self, handler: Streaming) -> Streaming:
        """Return a method whose callers' tokens stay in use for as long as their streams are open."""

        async def serve(stream: Stream) -> None:
            with self._tokens.holding(stream.caller.token):
                await handler(stream)

        return serve

    async def require_monitor(self, caller: Caller) -> None:
        """Raise `CallError` unless the sender of an HTTP request may run INFO. As on a node's admin port, it
        may also send a user and a password as `Basic`, or the default user's password as `Bearer`.
        """
        if caller.token and not caller.token.startswith(tokens.PREFIX.decode()):
            if (identity := await self._log_in(caller, *_http_login(caller.token))) is None:
                raise errors.invalid_token()
            if _MONITOR.issubset(identity.commands):
                return
            caller = caller._replace(token=identity.token.decode())
        rights = await self._check(caller)
        if rights.credential is None:
            raise errors.invalid_token()
        if not rights.allowed >= _MONITOR:
            await self._audit.report_denial(caller, rights.credential, _MONITOR)
            raise errors.invalid_token() if rights.has_idle_token else errors.permission_denied()

    async def require_commands(self, caller: Caller, needed: Needs) -> None:
        """Raise `CallError` unless a caller has these permissions, and the call has its audit record."""
        if self._is_remembered(caller, needed):
            return
        rights = self._remembered.get(caller)
        if rights is None or time.monotonic() >= rights.until_s or not needed <= rights.allowed:
            rights = await self._shared_check(caller)
        if needed <= rights.allowed:
            await self._announce(caller, rights, needed)
            return
        if rights.credential is not None:
            await self._audit.report_denial(caller, rights.credential, needed)
        if rights.has_idle_token:
            raise errors.invalid_token()
        raise errors.permission_denied() if caller.token or caller.certificate_user else errors.no_login()

    def knows(self, caller: Caller) -> bool:
        """Return True if the last check of a caller found any permission."""
        found = self._remembered.get(caller)
        return found is not None and bool(found.allowed)

    async def check_own_user(self) -> None:
        """Raise `CallError` if the front's own user may not check callers."""
        await self._identify(Caller(address="127.0.0.1"))

    def _is_remembered(self, caller: Caller, needed: Needs) -> bool:
        if caller.requires_leader and not self._link.has_leader:
            raise errors.no_leader()
        found = self._remembered.get(caller)
        return found is not None and time.monotonic() < found.until_s and needed <= found.unannounced

    async def _check_and_run(self, caller: Caller, needed: Needs, handler: Handler, request: Any) -> Any:
        await self.require_commands(caller, needed)
        return await handler(request)

    # Checks

    async def _shared_check(self, caller: Caller) -> _Rights:
        if (check := self._checks.get(caller)) is None:
            check = self._checks[caller] = asyncio.create_task(self._check_and_remember(caller))
            check.add_done_callback(partial(self._forget_check, caller))
        return await asyncio.shield(check)

    def _forget_check(self, caller: Caller, check: asyncio.Task[_Rights]) -> None:
        del self._checks[caller]
        if not check.cancelled():
            check.exception()  # All its callers may have left.

    async def _check_and_remember(self, caller: Caller) -> _Rights:
        if caller.certificate_user and not caller.token and caller not in self._remembered:
            await self._audit.report_certificate(caller)
        rights = await self._check(caller)
        if len(self._remembered) >= MAX_REMEMBERED:
            self._remembered.clear()
        self._remembered[caller] = rights
        return rights

    async def _check(self, caller: Caller) -> _Rights:
        until_s = time.monotonic() + REMEMBER_S
        for credential in self._credentials_of(caller):
            if identity := await self._identify_fully(caller, credential):
                allowed = frozenset(identity.commands)
                is_idle = bool(caller.token) and not self._tokens.admit(
                    caller.token, is_aged=bool(identity.is_aged)
                )
                if is_idle:
                    allowed &= _LEFT_TO_IDLE_TOKENS
                return _Rights(until_s, allowed, allowed.difference(identity.audited), credential, is_idle)
        if caller.token:
            self._remembered.pop(caller, None)
            raise errors.invalid_token()
        return _Rights(until_s, needs(), needs(), None)

    def _credentials_of(self, caller: Caller) -> list[Credential]:
        """Return what to ask a node about, in order."""
        if caller.token:
            token = caller.token.encode(errors="replace")
            # A node records that it has refused the token, but is not sent what cannot be one.
            is_plausible = token.startswith(tokens.PREFIX) and len(token) <= tokens.MAX_TOKEN_BYTES
            return [("TOKEN", token if is_plausible else b"")]
        found: list[Credential] = []
        if caller.certificate_user:
            found.append(("CERTIFICATE", caller.certificate_user, caller.certificate_issued_ms))
        return found if self._needs_login else [*found, ()]

    async def _identify_fully(self, caller: Caller, credential: Credential) -> _Identity | None:
        try:
            return await self._identify(caller, "CHECK", *credential)
        except CallError as error:
            if not is_from_earlier_release(error):
                raise
        return await self._identify(caller, *credential)

    async def _identify(self, caller: Caller, *words: Word) -> _Identity | None:
        reply = await self._link.others.submit(("COMITY.IDENTIFY", caller.address, self._link.key, *words))
        return _Identity(*reply) if reply else None

    async def _announce(self, caller: Caller, rights: _Rights, needed: Needs) -> None:
        current = self._remembered.get(caller, rights)  # Another call may have changed it.
        if not (selected := needed - current.unannounced):
            return
        if selected <= _RECORDED_ONCE_PER_CHECK:
            self._remembered[caller] = current._replace(
                unannounced=current.unannounced | selected & current.allowed
            )
        await self._audit.report_commands(caller, rights.credential or (), selected)

    # Logins

    def _is_disabled(self, anonymous: _Identity | None) -> bool:
        """Return whether there is nobody to log in as, like in an etcd without authentication."""
        return anonymous is not None and not (anonymous.has_other_users or self._needs_login)

    async def _authenticate(self, request: Any, caller: Caller) -> Any:
        if self._is_disabled(await self._identify(caller)):
            raise errors.logins_disabled()
        identity = await self._log_in(caller, request.name.encode(), request.password.encode())
        if identity is None:
            raise errors.login_failed()
        return pb.AuthenticateResponse(header=self._link.header(self._link.revision), token=identity.token)

    async def _log_in(self, caller: Caller, name: bytes, password: bytes) -> _Identity | None:
        anonymous = await self._identify(caller) if self._needs_login else None
        takes_any_password = anonymous is not None and name == anonymous.user
        if takes_any_password or len(name) + len(password) > MAX_CREDENTIAL_BYTES:
            return None
        words = ("COMITY.IDENTIFY", caller.address, self._link.key, "PASSWORD", name, password)
        while (reply := await self._link.logins.submit(words)) == []:
            pass  # The first login of a cluster only makes it create the key that signs tokens.
        return _Identity(*reply) if reply else None

    async def _status(self, request: Any, caller: Caller) -> Any:
        is_enabled = not self._is_disabled(await self._identify(caller))
        return pb.AuthStatusResponse(header=self._link.header(0), enabled=is_enabled, authRevision=1)
