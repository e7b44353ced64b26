"""Logins and permissions. The nodes decide both, as they do for their own clients, and the front remembers a
permission for a second.

A token of etcd's API is one of comity's access tokens, so every front accepts it, and it ends as they do.
"""

import asyncio
import base64
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.connections import Word
from comity.etcd.link import Link
from comity.etcd.wire.calls import Caller, Unary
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


class _Identity(NamedTuple):
    """A reply to COMITY.IDENTIFY."""

    user: bytes
    commands: list[bytes]
    token: bytes
    has_other_users: int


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
        self._remembered: dict[Caller, tuple[float, Needs]] = {}
        """The commands that a caller may run, after the monotonic time until which that counts."""
        self._checks: dict[Caller, asyncio.Task[Needs]] = {}
        """The checks that are under way, which concurrent calls share."""
        self.methods: dict[str, Unary] = {"Authenticate": self._authenticate, "AuthStatus": self._status}

    def guard(self, handler: Handler, needed: Needs) -> Unary:
        """Return a method that calls `handler` with the requests of those who have these permissions."""
        return lambda request, caller: self.run(caller, needed, handler, request)

    def run(self, caller: Caller, needed: Needs, handler: Handler, request: Any) -> Awaitable[Any]:
        """Call a handler if the caller may. For a remembered caller, return the handler's own awaitable."""
        if self._is_remembered(caller, needed):
            return handler(request)
        return self._check_and_run(caller, needed, handler, request)

    async def require_monitor(self, caller: Caller) -> None:
        """Raise `CallError` unless the sender of an HTTP request may run INFO. As on a node's admin port, it
        may also send a user and a password as `Basic`, or the default user's password as `Bearer`.
        """
        if caller.token and not caller.token.startswith(tokens.PREFIX.decode()):
            identity = await self._log_in(caller, *_http_login(caller.token))
        else:
            identity = await self._identity_of(caller)
        if identity is None:
            raise errors.invalid_token()
        if b"INFO" not in identity.commands:
            raise errors.permission_denied()

    async def require_commands(self, caller: Caller, needed: Needs) -> None:
        """Raise `CallError` unless a caller has these permissions."""
        if self._is_remembered(caller, needed):
            return
        if (check := self._checks.get(caller)) is None:
            check = self._checks[caller] = asyncio.create_task(self._check(caller))
            check.add_done_callback(partial(self._forget_check, caller))
        if not needed <= await asyncio.shield(check):
            raise errors.permission_denied() if caller.token or caller.certificate_user else errors.no_login()

    def knows(self, caller: Caller) -> bool:
        """Return True if the last check of a caller found any permission."""
        found = self._remembered.get(caller)
        return found is not None and bool(found[1])

    async def check_own_user(self) -> None:
        """Raise `CallError` if the front's own user may not check callers."""
        await self._identify(Caller(address="127.0.0.1"))

    def _forget_check(self, caller: Caller, check: asyncio.Task[Needs]) -> None:
        del self._checks[caller]
        if not check.cancelled():
            check.exception()  # All its callers may have left.

    def _is_remembered(self, caller: Caller, needed: Needs) -> bool:
        if caller.requires_leader and not self._link.has_leader:
            raise errors.no_leader()
        found = self._remembered.get(caller)
        return found is not None and time.monotonic() < found[0] and needed <= found[1]

    async def _check_and_run(self, caller: Caller, needed: Needs, handler: Handler, request: Any) -> Any:
        await self.require_commands(caller, needed)
        return await handler(request)

    async def _check(self, caller: Caller) -> Needs:
        began_s, identity = time.monotonic(), await self._identity_of(caller)
        allowed = frozenset(identity.commands if identity else ())
        if len(self._remembered) >= MAX_REMEMBERED:
            self._remembered.clear()
        self._remembered[caller] = began_s + REMEMBER_S, allowed
        return allowed

    async def _identity_of(self, caller: Caller) -> _Identity | None:
        if caller.token:
            token = caller.token.encode(errors="replace")
            is_plausible = token.startswith(tokens.PREFIX) and len(token) <= tokens.MAX_TOKEN_BYTES
            if is_plausible and (found := await self._identify(caller, "TOKEN", token)):
                return found
            self._remembered.pop(caller, None)
            raise errors.invalid_token()
        certificate = ("CERTIFICATE", caller.certificate_user, caller.certificate_issued_ms)
        if caller.certificate_user and (found := await self._identify(caller, *certificate)):
            return found
        return None if self._needs_login else await self._identify(caller)

    async def _identify(self, caller: Caller, *credential: Word) -> _Identity | None:
        reply = await self._link.others.submit(
            ("COMITY.IDENTIFY", caller.address, self._link.key, *credential)
        )
        return _Identity(*reply) if reply else None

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
