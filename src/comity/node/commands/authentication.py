"""Client authentication with passwords and tokens, and throttling of failed logins.

Argon2 hashes are slow by design, so they are verified off the event loop.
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
from comity.node.control.metadata_group import MetadataGroup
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
"""The number of consecutive failed logins that are allowed without a lockout."""
FIRST_PAUSE_NS, LONGEST_PAUSE_NS = SECOND_NS, 60 * SECOND_NS
"""The bounds of the lockout, which doubles with each further failure."""
MOST_REMEMBERED = 10_000
MOST_LOOKED_AT = 100
MOST_NAME_BYTES = 256
MOST_CHECKED = 32
"""The maximum number of Argon2 verifications that are running or queued."""


class Failures(msgspec.Struct, eq=False):
    """The count of consecutive failed logins for one user from one host, and the end of the lockout."""

    count: int = 0
    until_ns: int = 0


class AuthResult(NamedTuple):
    """The result of the fast credential check.

    `rights` is set on success. `argon2_hashes` are the hashes that the password must still be verified
    against. `rejection` is the error if the credentials were not checked at all.
    """

    rights: Rights | None
    slow: tuple[str, ...] = ()
    token: tokens.Token | None = None
    refusal: bytes = b""


def host_of(connection: Connection) -> str:
    """Return the client's address without the port."""
    return connection.address.rpartition(":")[0]


@dataclass(eq=False)
class Authenticator:
    """The verifier of client credentials on one node."""

    context: NodeContext
    clients: ClientManager
    admission: Admission
    access: AccessControl
    control: MetadataGroup
    _failures: dict[tuple[str, bytes], Failures] = field(default_factory=dict)
    _checking: dict[tuple[bytes, tuple[str, ...], bytes], list[Callable[[bool], None]]] = field(
        default_factory=dict
    )
    """The Argon2 verifications in progress, each with the callbacks of the logins that wait for it."""
    _right: dict[bytes, tuple[tuple[str, ...], bytes]] = field(default_factory=dict)
    """For each user, the Argon2 hashes and a digest of the password that last matched them."""
    _sessions: dict[int, tuple[str, int]] = field(default_factory=dict)
    """The ID and expiry time of the token of each connection that logged in with one, by connection
    number.
    """

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.LOGINS, self.wake)
        self._secret = self.context.draw(32)

    # -- checking credentials

    def recognise(self, address: str, name: bytes, password: bytes) -> AuthResult:
        """Check a user name and a password or token, as far as is possible without computing an
        Argon2 hash.
        """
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
        """Return a hash of the password, keyed with this process's secret, for the cache of verified
        passwords.
        """
        return blake2b(password, key=self._secret).digest()

    def entered(self, name: bytes, slow: tuple[str, ...]) -> Rights | None:
        """Return a user's permissions after Argon2 verification, or None if the user has changed meanwhile.

        A change means that the user was deleted or disabled, or has different Argon2 hashes.
        """
        rights = self.access.users.get(name)
        same = (
            rights is not None and rights.user.enabled and tuple(passwords.argon2_hashes(rights.user)) == slow
        )
        return rights if same else None

    def remember(self, name: bytes, slow: tuple[str, ...], password: bytes) -> None:
        """Cache a password that passed Argon2 verification, so that the next login is fast."""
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
        """Reset the failure count after a successful login, or raise it and extend the lockout after a
        failure.
        """
        failures = self._failures.pop((address, name), None)
        if right:
            return
        self.context.metrics.logins_refused += 1
        failures = self._failures[address, name] = failures or Failures()  # Reinserted, so evicted last.
        failures.count += 1
        if failures.count > FREE:
            pause_ns = min(FIRST_PAUSE_NS << min(failures.count - FREE - 1, 10), LONGEST_PAUSE_NS)
            failures.until_ns = self.context.now_ns + pause_ns
        if len(self._failures) > MOST_REMEMBERED:
            # Evict the oldest entry that is not locked out, or logins with made-up names could end a lockout.
            now_ns, some = self.context.now_ns, islice(self._failures.items(), MOST_LOOKED_AT)
            waits_not = (who for who, each in some if each.until_ns <= now_ns)
            del self._failures[next(waits_not, next(iter(self._failures)))]

    # -- clients

    def attempt(
        self, connection: Connection, name: bytes, password: bytes, then: Callable[[], bytes]
    ) -> bytes | None:
        """Log a client in. Return the result of `then` on success, an error, or None if the reply comes
        later.
        """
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

        if same in self._checking:  # The logins of a connection pool share one verification.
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
        """Close the connections whose tokens have expired or been revoked."""
        revoked, now_ms = self.control.catalogue.revoked, self.context.wall_ms
        for number, (token, ends_ms) in list(self._sessions.items()):
            if token in revoked or now_ms > ends_ms + tokens.MAX_CLOCK_SKEW_MS:
                del self._sessions[number]
                if connection := self.clients.connections.get(number):
                    self.clients.close(connection)
        self.timer.set(self.context.now_ns + 500 * MILLISECOND_NS if self._sessions else NEVER)
