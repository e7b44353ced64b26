"""Who says that he is somebody: passwords and tokens, and how often one may be wrong.

Passwords of people take long to check, on purpose: that is done off the loop.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgspec

from comity.node.auth.acl import DEFAULT, AccessControl
from comity.node.auth.acl_log import AUTH
from comity.node.clients.audit import LOGIN
from comity.node.clients.command_info import LOG
from comity.node.clients.connection import NO_EXECUTOR, NOBODY, CommandGroup, Connection
from comity.node.clients.manager import ClientManager
from comity.node.control.metadata_group import ControlGroup
from comity.node.dispatch.admission import Admission
from comity.node.runtime.config import MILLISECOND_NS, SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.security import passwords, tokens
from comity.security.rights import Rights

WRONG = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"
TOO_OFTEN = b"-WRONGPASS too many wrong passwords for this user from your address: wait %d s\r\n"
BUSY = b"-TRYAGAIN too many logins are in progress: nothing was done; try again\r\n"
FREE = 20
"""So many wrong passwords in a row cost no time,"""
FIRST_PAUSE_NS, LONGEST_PAUSE_NS = SECOND_NS, 60 * SECOND_NS
"""then each one twice as much as the one before."""
MOST_REMEMBERED = 10_000
MOST_LOOKED_AT = 100
MOST_NAME_BYTES = 256
MOST_CHECKED = 32
"""Slow passwords that are checked, or wait for that."""


class Failures(msgspec.Struct, eq=False):
    """Wrong passwords for one user from one address, one after the other."""

    count: int = 0
    until_ns: int = 0


class AuthResult(NamedTuple):
    """Whose password something is. slow: hashes that are still to be compared with it, which takes long.
    refusal: why nobody looks."""

    rights: Rights | None
    slow: tuple[str, ...] = ()
    token: tokens.Token | None = None
    refusal: bytes = b""


def host_of(connection: Connection) -> str:
    """From where a client has come."""
    return connection.address.rpartition(":")[0]


@dataclass(eq=False)
class Authenticator:
    """The logins at one node."""

    context: NodeContext
    clients: ClientManager
    admission: Admission
    access: AccessControl
    control: ControlGroup
    _failures: dict[tuple[str, bytes], Failures] = field(default_factory=dict)
    _checking: dict[tuple[bytes, tuple[str, ...], bytes], list[Callable[[bool], None]]] = field(
        default_factory=dict
    )
    """Slow passwords that are being checked, each with who waits for that."""
    _right: dict[bytes, tuple[tuple[str, ...], bytes]] = field(default_factory=dict)
    """The last slow password of a user that was right."""
    _sessions: dict[int, tuple[str, int]] = field(default_factory=dict)
    """Connections that have come with a token -> its number, and when it ends."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.LOGINS, self.wake)
        self._secret = self.context.draw(32)

    # -- who it is

    def recognise(self, address: str, name: bytes, password: bytes) -> AuthResult:
        """Whose password that is, as far as can be told at once."""
        if len(name) > MOST_NAME_BYTES:
            return AuthResult(None, refusal=WRONG)
        failures = self._failures.get((address, name))
        if failures is not None and failures.until_ns > self.context.now_ns:
            return AuthResult(
                None, refusal=TOO_OFTEN % (1 + (failures.until_ns - self.context.now_ns) // SECOND_NS)
            )
        if password.startswith(tokens.PREFIX):
            return self._of_token(name, password)
        rights = self.access.users.get(name)
        user = rights.user if rights is not None and rights.user.enabled else None
        if passwords.matches(user, password):
            return AuthResult(rights)
        slow = tuple(passwords.argon2_hashes(user))
        if slow and self._right.get(name) == (slow, self._digest(password)):
            return AuthResult(rights)
        return AuthResult(None, slow=slow)

    def _digest(self, password: bytes) -> bytes:
        """By which a password is known again that was right; nobody else can make it."""
        return blake2b(password, key=self._secret).digest()

    def entered(self, name: bytes, slow: tuple[str, ...]) -> Rights | None:
        """Who has shown a slow password that was right; None where user or passwords have changed since."""
        rights = self.access.users.get(name)
        same = (
            rights is not None and rights.user.enabled and tuple(passwords.argon2_hashes(rights.user)) == slow
        )
        return rights if same else None

    def remember(self, name: bytes, slow: tuple[str, ...], password: bytes) -> None:
        """A password that took long to check was right: the next time it is quick."""
        self._right[name] = (slow, self._digest(password))
        if len(self._right) > MOST_REMEMBERED:
            del self._right[next(iter(self._right))]

    def _of_token(self, name: bytes, password: bytes) -> AuthResult:
        catalogue = self.control.catalogue
        token = tokens.read(catalogue.token_key, password, self.context.wall_ms)
        if token is None or token.number in catalogue.revoked or name not in (token.user, DEFAULT):
            return AuthResult(None)
        if token.issued_ms < tokens.user_deleted_at_ms(catalogue.revoked, token.user):
            return AuthResult(None)
        rights = self.access.users.get(token.user)
        return AuthResult(rights if rights is not None and rights.user.enabled else None, token=token)

    def judge(self, address: str, name: bytes, *, right: bool) -> None:
        """Remember whether a password was right."""
        failures = self._failures.pop((address, name), None)
        if right:
            return
        self.context.metrics.logins_refused += 1
        failures = self._failures[address, name] = failures or Failures()  # The last that is forgotten.
        failures.count += 1
        if failures.count > FREE:
            pause_ns = min(FIRST_PAUSE_NS << min(failures.count - FREE - 1, 10), LONGEST_PAUSE_NS)
            failures.until_ns = self.context.now_ns + pause_ns
        if len(self._failures) > MOST_REMEMBERED:
            # The longest ago, but nobody who has to wait: else invented names would end that.
            now_ns, some = self.context.now_ns, islice(self._failures.items(), MOST_LOOKED_AT)
            waits_not = (who for who, each in some if each.until_ns <= now_ns)
            del self._failures[next(waits_not, next(iter(self._failures)))]

    # -- clients

    def attempt(
        self, connection: Connection, name: bytes, password: bytes, then: Callable[[], bytes]
    ) -> bytes | None:
        """Log a client in, and answer with what `then` says; None where the answer comes later."""
        found = self.recognise(host_of(connection), name, password)
        if not found.slow:
            return self._decided(connection, name, found, then)
        same = (name, found.slow, self._digest(password))
        if same not in self._checking and len(self._checking) >= MOST_CHECKED:
            return BUSY
        connection.begin(LOG, NOBODY)
        route = self.admission.routes.by_name[connection.command.upper().encode()]
        run = CommandGroup(
            connection, NO_EXECUTOR, route, LOG, "", [[route.command.name]], self.context.now_ns
        )

        def done(right: bool) -> None:
            rights = self.entered(name, found.slow) if right else None
            self.clients.deliver([run], [self._decided(connection, name, AuthResult(rights), then)])

        if same in self._checking:  # A pool of connections logs in as one.
            self._checking[same].append(done)
            return None
        self._checking[same] = [done]
        right: list[bool] = []

        def checked() -> None:
            if any(right):
                self.remember(name, found.slow, password)
            for each in self._checking.pop(same):
                each(any(right))

        self.context.work(lambda: right.append(passwords.matches_argon2(found.slow, password)), checked)
        return None

    def _decided(
        self, connection: Connection, name: bytes, found: AuthResult, then: Callable[[], bytes]
    ) -> bytes:
        rights = found.rights
        self.clients.audit.note(LOGIN, name, connection.address, "", allowed=rights is not None)
        if not found.refusal:
            self.judge(host_of(connection), name, right=rights is not None)
        if rights is None:
            self.access.denials.add(connection, AUTH, "toplevel", b"AUTH", name)
            return found.refusal or WRONG
        self._forget(connection)
        self.access.become(connection, rights)
        if found.token is not None:
            self._sessions[connection.number] = (found.token.number, found.token.expires_ms)
            connection.partings.add(self._forget)
            self.timer.advance(self.context.now_ns + SECOND_NS)
        return then()

    def _forget(self, connection: Connection) -> None:
        self._sessions.pop(connection.number, None)

    def wake(self) -> None:
        """Close whose tokens have ended, or were revoked."""
        revoked, now_ms = self.control.catalogue.revoked, self.context.wall_ms
        for number, (token, ends_ms) in list(self._sessions.items()):
            if token in revoked or now_ms > ends_ms + tokens.MAX_CLOCK_SKEW_MS:
                del self._sessions[number]
                if connection := self.clients.connections.get(number):
                    self.clients.close(connection)
        self.timer.set(self.context.now_ns + 500 * MILLISECOND_NS if self._sessions else NEVER)
