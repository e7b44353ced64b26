"""Client authentication with passwords and tokens, and throttling of failed logins.

Argon2 hashes are slow by design, so they are verified off the event loop.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgspec

from comity.formats import phrases
from comity.node.auth.acl import DEFAULT_USER_NAME, AccessControl
from comity.node.auth.acl_log import AUTH
from comity.node.clients.audit import LOGIN
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.control.metadata_group import MetadataGroup
from comity.node.dispatch.admission import Admission
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.parsing.addresses import host_in
from comity.replica import NEVER
from comity.security import passwords, revocations, tokens
from comity.security.rights import Permissions
from comity.units import MILLISECOND_NS, SECOND_NS

WRONG_PASSWORD = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"
LOCKED_OUT = b"-WRONGPASS too many wrong passwords for this user from your address: wait %d s\r\n"
TOO_MANY_LOGINS = f"-TRYAGAIN too many logins are in progress: {phrases.NOTHING_DONE}; try again\r\n".encode()
USERS_NOT_LOADED = b"-LOADING this node is starting and may not know this user or password yet: try again\r\n"
"""Replaces `WRONG_PASSWORD`, which clients do not retry, until the node has caught up with the catalogue."""
FAILURES_BEFORE_LOCKOUT = 20
"""The number of consecutive failed logins that are allowed without a lockout."""
MIN_LOCKOUT_NS, MAX_LOCKOUT_NS = SECOND_NS, 60 * SECOND_NS
"""The bounds of the lockout, which doubles with each further failure."""
MAX_CACHE_ENTRIES = 10_000
"""The limit on the entries of both the failed-login table and the cache of verified passwords."""
MAX_LOCKOUT_EVICTION_SCAN = 100
"""How many of the oldest failed-login entries are searched for one that is not locked out, to evict it."""
MAX_NAME_BYTES = 256
MAX_PENDING_VERIFICATIONS = 32
"""The maximum number of Argon2 verifications that are running or queued."""


class LoginFailures(msgspec.Struct, eq=False):
    """The count of consecutive failed logins for one user from one host, and the end of the lockout."""

    count: int = 0
    until_ns: int = 0


class AuthResult(NamedTuple):
    """The result of checking credentials without computing an Argon2 hash.

    It has the user's permissions on success. `argon2_hashes` are the hashes that the password must still be
    verified against. `rejection` is the error if the credentials were not checked at all, as during a
    lockout.
    """

    permissions: Permissions | None
    argon2_hashes: tuple[str, ...] = ()
    token: tokens.Token | None = None
    rejection: bytes = b""


def host_of(connection: Connection) -> str:
    """Return the client's address without the port."""
    return host_in(connection.address)


@dataclass(eq=False)
class Authenticator:
    """The verifier of client credentials on one node."""

    context: NodeContext
    clients: ClientManager
    admission: Admission
    access: AccessControl
    control: MetadataGroup
    """The metadata group, whose catalogue has the token signing key and the revocations."""
    loads_users: bool = True
    """False on a node that serves only Byzantine keyspaces, and so never receives the catalogue."""
    _failures: dict[tuple[str, bytes], LoginFailures] = field(default_factory=dict)
    """The failed logins by (client host, user name), least recently failed first."""
    _pending_verifications: dict[tuple[bytes, tuple[str, ...], bytes], list[Callable[[bool], None]]] = field(
        default_factory=dict
    )
    """The Argon2 verifications in progress, each with the callbacks of the logins that wait for it."""
    _verified_passwords: dict[bytes, tuple[tuple[str, ...], bytes]] = field(default_factory=dict)
    """For each user, the Argon2 hashes and a digest of the password that last matched them."""
    _token_logins: dict[int, Connection] = field(default_factory=dict)
    """The connections that have logged in with a token, by number."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.LOGINS, self.on_timer)
        self._secret = self.context.random_bytes(32)
        """The random key with which `_digest` hashes cached passwords."""

    # -- checking credentials

    def check_credentials(self, address: str, name: bytes, password: bytes) -> AuthResult:
        """Check a user name and a password or token, as far as is possible without computing an Argon2 hash.
        `address` is the client's host, without the port.
        """
        if len(name) > MAX_NAME_BYTES:
            return AuthResult(None, rejection=WRONG_PASSWORD)
        failures = self._failures.get((address, name))
        if failures is not None and failures.until_ns > self.context.now_ns:
            return AuthResult(
                None, rejection=LOCKED_OUT % (1 + (failures.until_ns - self.context.now_ns) // SECOND_NS)
            )
        if password.startswith(tokens.PREFIX):
            return self.check_token(name, password)
        rights = self.access.users.get(name)
        user = rights.user if rights is not None and rights.user.enabled else None
        if passwords.matches(user, password):
            return AuthResult(rights)
        argon2_hashes = tuple(passwords.argon2_hashes(user))
        if argon2_hashes and self._verified_passwords.get(name) == (argon2_hashes, self._digest(password)):
            return AuthResult(rights)
        return AuthResult(None, argon2_hashes=argon2_hashes)

    def _digest(self, password: bytes) -> bytes:
        """Return a hash of the password, keyed with this process's secret, for the cache of verified
        passwords.
        """
        return blake2b(password, key=self._secret).digest()

    def permissions_if_unchanged(self, name: bytes, argon2_hashes: tuple[str, ...]) -> Permissions | None:
        """Return a user's permissions after Argon2 verification, or None if the user has changed meanwhile.

        A change means that the user was deleted or disabled, or has different Argon2 hashes.
        """
        rights = self.access.users.get(name)
        same = (
            rights is not None
            and rights.user.enabled
            and tuple(passwords.argon2_hashes(rights.user)) == argon2_hashes
        )
        return rights if same else None

    def cache_verified(self, name: bytes, argon2_hashes: tuple[str, ...], password: bytes) -> None:
        """Cache a password that passed Argon2 verification, so that the next login is fast."""
        self._verified_passwords[name] = (argon2_hashes, self._digest(password))
        if len(self._verified_passwords) > MAX_CACHE_ENTRIES:
            del self._verified_passwords[next(iter(self._verified_passwords))]

    def check_token(self, name: bytes, password: bytes, *, for_etcd: bool = False) -> AuthResult:
        """Check an access token. With the name `default`, it may be that of any user."""
        catalogue = self.control.catalogue
        token = tokens.read(catalogue.token_key, password, self.context.wall_ms)
        if token is None or name not in (token.user, DEFAULT_USER_NAME):
            return AuthResult(None)
        if revocations.is_token_revoked(catalogue.revoked, token) or (
            token.is_only_for_etcd and not for_etcd
        ):
            return AuthResult(None)
        rights = self.access.users.get(token.user)
        return AuthResult(rights if rights is not None and rights.user.enabled else None, token=token)

    def record_attempt(self, address: str, name: bytes, *, matched: bool) -> None:
        """Reset the failure count after a successful login, or increment it after a failed one.

        Beyond `FAILURES_BEFORE_LOCKOUT`, each failure locks the user out from that host for a longer time.
        """
        failures = self._failures.pop((address, name), None)
        if matched:
            return
        self.context.metrics.logins_refused += 1
        failures = self._failures[address, name] = failures or LoginFailures()  # Reinserted, so evicted last.
        failures.count += 1
        if failures.count > FAILURES_BEFORE_LOCKOUT:
            lockout_ns = min(
                MIN_LOCKOUT_NS << min(failures.count - FAILURES_BEFORE_LOCKOUT - 1, 10), MAX_LOCKOUT_NS
            )
            failures.until_ns = self.context.now_ns + lockout_ns
        if len(self._failures) > MAX_CACHE_ENTRIES:
            # Evict the oldest entry that is not locked out, or logins with made-up names could end a lockout.
            now_ns, candidates = (
                self.context.now_ns,
                islice(self._failures.items(), MAX_LOCKOUT_EVICTION_SCAN),
            )
            evictable = (key for key, each in candidates if each.until_ns <= now_ns)
            del self._failures[next(evictable, next(iter(self._failures)))]

    # -- clients

    def log_in(
        self, connection: Connection, name: bytes, password: bytes, then: Callable[[], bytes]
    ) -> bytes | None:
        """Log a client in. Return the result of `then` on success, an error, or None if the reply comes
        later.
        """

        def finish(result: AuthResult) -> bytes:
            return self._finish_login(connection, name, result, then)

        return self.verify(connection, host_of(connection), name, password, finish)

    def verify(
        self,
        connection: Connection,
        host: str,
        name: bytes,
        password: bytes,
        finish: Callable[[AuthResult], bytes],
    ) -> bytes | None:
        """Check the credentials of a client at `host`, and answer `connection` with `finish` of the result.
        Return that reply, an error, or None if the reply comes later.
        """
        result = self.check_credentials(host, name, password)
        if not result.argon2_hashes:
            return finish(result)
        same = (name, result.argon2_hashes, self._digest(password))
        if (
            same not in self._pending_verifications
            and len(self._pending_verifications) >= MAX_PENDING_VERIFICATIONS
        ):
            return self._refuse(connection, TOO_MANY_LOGINS)
        request = self.clients.reply_later(connection, [connection.last_command.upper().encode()])

        def done(matched: bool) -> None:
            """Finish this login with the result of the Argon2 verification."""
            rights = self.permissions_if_unchanged(name, result.argon2_hashes) if matched else None
            self.clients.deliver([request], [finish(AuthResult(rights))])

        if same in self._pending_verifications:  # The logins of a connection pool share one verification.
            self._pending_verifications[same].append(done)
            return None
        self._pending_verifications[same] = [done]
        matched: list[bool] = []

        def checked() -> None:
            """Cache the password if it matched, and finish every login that waits for this verification."""
            if any(matched):
                self.cache_verified(name, result.argon2_hashes, password)
            for each in self._pending_verifications.pop(same):
                each(any(matched))

        self.context.offload(
            lambda: matched.append(passwords.matches_argon2(result.argon2_hashes, password)), checked
        )
        return None

    def _finish_login(
        self, connection: Connection, name: bytes, result: AuthResult, then: Callable[[], bytes]
    ) -> bytes:
        rights = result.permissions
        self.clients.audit.record(LOGIN, name, connection.address, "", allowed=rights is not None)
        if not result.rejection:
            self.record_attempt(host_of(connection), name, matched=rights is not None)
        if rights is None:
            self.access.acl_log.add(connection, AUTH, "toplevel", b"AUTH", name)
            loading = self.loads_users and not self.control.ready
            if loading and not result.rejection:
                return self._refuse(connection, USERS_NOT_LOADED)
            return result.rejection or WRONG_PASSWORD
        self._forget_token_login(connection)
        self.access.log_in(connection, rights, result.token)
        if result.token is not None:
            self._token_logins[connection.number] = connection
            connection.call_on_close(self._forget_token_login)
            self.timer.advance(self.context.now_ns + SECOND_NS)
        return then()

    def _refuse(self, connection: Connection, error: bytes) -> bytes:
        """Return a transient error, and close the connection if commands are pipelined behind the login. They
        would run with the wrong user or protocol, or be rejected, as would a SELECT that others depend on.
        """
        if connection.queue or connection.input.unparsed:
            self.clients.close(connection)
        return error

    def _forget_token_login(self, connection: Connection) -> None:
        self._token_logins.pop(connection.number, None)

    def on_timer(self) -> None:
        """Close the connections whose tokens have expired."""
        for connection in list(self._token_logins.values()):
            token = connection.login.token
            if token is not None and self.context.wall_ms > token.expires_ms + tokens.MAX_CLOCK_SKEW_MS:
                self._forget_token_login(connection)
                self.access.end_login(connection)
        self.timer.set(self.context.now_ns + 500 * MILLISECOND_NS if self._token_logins else NEVER)
