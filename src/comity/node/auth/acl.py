"""The users of client connections, and the enforcement of their ACLs.

Users are stored in the catalogue. A node that is cut off from the metadata group may miss a revocation, so it
authorizes commands only while it holds an ACL lease. Keyspaces that promise availability during a partition
are exempt. A change to a user is therefore in effect on all nodes once it is acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from comity.node.auth.acl_log import AUTH, SLOT, TOLD, AclLog
from comity.node.clients.audit import DENIED
from comity.node.clients.command_info import HERE, CommandInfo
from comity.node.clients.connection import NOBODY, Connection
from comity.node.clients.manager import ClientManager
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.security.names import name_of
from comity.security.rights import CHANNEL, COMMAND, Denial, Rights
from comity.security.users import DEFAULT_USER, RuleError, User, read
from comity.store import replies
from comity.store.command import Command
from comity.store.command_table import TABLE

DEFAULT = b"default"
MONITOR = TABLE[b"MONITOR"]
NO_RIGHTS = Rights(b"(unknown)", User())
NOT_LOGGED_IN = Denial(AUTH, b"", "NOAUTH Authentication required.")
DOUBTFUL = Denial(
    AUTH,
    b"",
    "CLUSTERDOWN this node cannot reach the cluster to check permissions: nothing was done; use another node",
)
STRANGER_BYTES, STRANGER_ARGUMENTS = 16 << 10, 10
"""The limits on the size and the argument count of a request from an unauthenticated client."""


class AccessControl:
    """A node's copy of the users, and the permission checks for its clients."""

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        directory: KeyRouter,
        first: Mapping[bytes, bytes],
        redirect: Callable[[Connection, CommandInfo, list[bytes]], Denial | None],
        denials: AclLog,
    ) -> None:
        self.redirect = redirect
        """Returns the redirection for a command on the cluster port whose slot another node owns."""
        self.context = context
        self.clients = clients
        self.directory = directory
        self.denials = denials
        # The end of the ACL lease. `NEVER` if no lease is needed, or if it has already expired.
        self.until_ns = NEVER
        self._lease_was_held = False
        """Whether this node has ever held a lease, which makes an expiry worth a warning."""
        self._timer = context.timers.register(TimerId.ACL_EXPIRY, self.doubt)
        self.doubtful = False
        """Whether the ACL lease has expired, so that the users may be out of date."""
        self._first = first
        """The initial users, which apply until the catalogue has some."""
        self._texts: Mapping[bytes, bytes] = {}
        self.users: dict[bytes, Rights] = {}
        self.adopt({})

    # -- users

    def adopt(self, given: Mapping[bytes, bytes]) -> None:
        """Replace the users with `given`, which maps names to rules, and update all connections."""
        given = given or self._first
        if self.users and given == self._texts:
            return
        known, before, self._texts, self.users = self.users, self._texts, dict(given), {}
        for name, text in given.items():
            if before.get(name) == text:
                self.users[name] = known[name]
                continue
            try:
                user = read(text)
            except RuleError as error:  # A newer version of comity may know other rules.
                self.context.note("user cannot be read, and may do nothing", user=name, reason=str(error))
                user = User()
            self.users[name] = Rights(name, user)
        if DEFAULT not in self.users:
            self.users[DEFAULT] = Rights(DEFAULT, DEFAULT_USER)
        for connection in list(self.clients.connections.values()):
            self._again(connection)

    def _again(self, connection: Connection) -> None:
        """Update a connection's permissions. Close it if its user is gone, or lost a subscription
        or MONITOR.
        """
        if connection.rights is None:
            return
        rights = self.users.get(connection.rights.name)
        if rights is connection.rights:
            return
        monitor = connection.number in self.clients.onlookers.monitors
        revoked = (
            rights is None
            or not all(rights.allows_channel(channel, kind == "p") for kind, channel in connection.listens)
            or (monitor and rights.denial(MONITOR, [MONITOR.name]) is not None)
        )
        connection.rights = rights
        self._restrict(connection)
        if revoked:
            self.clients.close(connection)

    def greet(self, connection: Connection, certified: bytes) -> None:
        """Authenticate a new connection by its certificate's name, or as a passwordless default user."""
        connection.certified = certified
        rights = self.users.get(certified)
        if rights is None or not rights.user.enabled:
            rights = self.users[DEFAULT]
            if not (rights.user.enabled and rights.user.nopass):
                rights = None
        connection.rights = rights
        if rights is None:
            connection.parser.limit(STRANGER_BYTES, STRANGER_ARGUMENTS, unauthenticated=True)
        self._restrict(connection)

    def become(self, connection: Connection, rights: Rights) -> None:
        """Switch a connection to an authenticated user, lifting the limits on unauthenticated requests."""
        if connection.rights is None:
            bounds = self.context.bounds
            connection.parser.limit(bounds.request_bytes, bounds.request_arguments, unauthenticated=False)
        connection.rights = rights
        self._restrict(connection)

    def _restrict(self, connection: Connection) -> None:
        rights = connection.rights
        free = rights is not None and rights.unrestricted and not self.doubtful
        connection.restricted = not free or connection.clustered

    # -- commands

    def denial(self, connection: Connection, route: CommandInfo, args: list[bytes]) -> Denial | None:
        """Return why a client may not run a command, or None if it may."""
        rights = connection.rights
        if rights is None:
            return None if "no_auth" in route.command.flags else NOT_LOGGED_IN
        denied = rights.denial(route.command, args)
        if denied is None and self.doubtful and not self._goes_on(route, args):
            return DOUBTFUL
        if denied is None and connection.clustered:
            return self.redirect(connection, route, args)
        return denied

    def _goes_on(self, route: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command is allowed without an ACL lease, by its flags or by its
        keyspace's mode.
        """
        if route.kind == HERE:
            return "no_auth" in route.command.flags or "no_acl_lease" in route.command.flags
        served = self.directory.route_command(route, args)
        return served.number != NOBODY and served.guarantees.partition_available

    def refuse(
        self, connection: Connection, route: CommandInfo, args: list[bytes], denied: Denial, where: str
    ) -> bytes:
        """Return the error reply for a denial, and log it if a permission was missing.

        `where` is the ACL LOG context: toplevel, multi or lua.
        """
        rights = connection.rights
        if denied.missing == TOLD:
            return denied.name
        if denied.missing == SLOT and route.name == "exec":
            connection.forget_transaction()
        if rights is None or denied.missing in (AUTH, SLOT):
            return replies.error(denied.text.encode())
        name = denied.name if denied.missing != COMMAND else name_of(route.command, args).encode()
        self._remember(connection, rights, denied.missing, where, name)
        return replies.error(told(rights.name, denied))

    def refusal_within(self, connection: Connection, command: Command, words: list[bytes]) -> bytes | None:
        """Return the error if a client's script may not run a command, or None if it may."""
        rights = connection.rights
        if rights is None or rights.unrestricted:
            return None
        denied = rights.denial(command, words)
        if denied is None:
            return None
        name = denied.name if denied.missing != COMMAND else name_of(command, words).encode()
        self._remember(connection, rights, denied.missing, "lua", name)
        return b"-NOPERM ACL failure in script: %b\r\n" % told(rights.name, denied).removeprefix(b"NOPERM ")

    def _remember(
        self, connection: Connection, rights: Rights, missing: str, where: str, name: bytes
    ) -> None:
        self.context.metrics.commands_denied += 1
        # Client libraries send this automatically and work without it.
        if (missing, name) != ("command", b"comity.routes"):
            self.denials.add(connection, missing, where, name, rights.name)
        what = f"{missing} {name[:128].decode('utf-8', 'backslashreplace')}"
        self.clients.audit.note(DENIED, rights.name, connection.address, what, allowed=False)

    # -- the ACL lease

    def trust(self, until_ns: int) -> None:
        """Extend the ACL lease to `until_ns`. `NEVER` means that no lease is needed."""
        self.until_ns = until_ns
        self._timer.set(until_ns)
        self._lease_was_held |= self.context.now_ns < until_ns < NEVER
        if self.doubtful:
            self._doubt(doubtful=False)

    def doubt(self) -> None:
        """Expire the ACL lease, which rejects most commands until it is renewed."""
        self.until_ns = NEVER
        self._timer.set(NEVER)
        self._doubt(doubtful=True)
        # A starting node has no lease yet, which is normal and not worth a warning.
        self.context.note(
            "nothing heard of the control group: nobody's rights are honoured",
            planned=not self._lease_was_held,
        )

    def _doubt(self, *, doubtful: bool) -> None:
        self.doubtful = doubtful
        for connection in self.clients.connections.values():
            self._restrict(connection)


def told(user: bytes, denied: Denial) -> bytes:
    """Return the error text for a denial."""
    if denied.text:
        return denied.text.encode()
    if denied.missing == COMMAND:
        return b"NOPERM User %b has no permissions to run the '%b' command" % (user, denied.name)
    return b"NOPERM No permissions to access a %b" % (b"channel" if denied.missing == CHANNEL else b"key")
