"""Who the clients of this node are, and what they may do.

The users are in the catalogue. A node that has heard nothing of the control group for a while may have
missed that somebody's rights were taken away: then it honours nobody's, but in keyspaces that promise to go
on at both sides of a partition. So a change of users holds everywhere once it is answered, see
`node.control.trust`.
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
"""The longest request of who is not logged in."""


class AccessControl:
    """The users as this node knows them, and who of them its clients are."""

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
        self.until_ns = NEVER
        self._lease_was_held = False
        """So long it is certain that no rights were taken away unheard."""
        self._timer = context.timers.register(TimerId.ACL_EXPIRY, self.doubt)
        self.doubtful = False
        """Whether that time is over."""
        self._first = first
        """Users until the cluster has some."""
        self._texts: Mapping[bytes, bytes] = {}
        self.users: dict[bytes, Rights] = {}
        self.adopt({})

    # -- users

    def adopt(self, given: Mapping[bytes, bytes]) -> None:
        """These are the users now, by name, as `security.users` describes them."""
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
        """See what a client may do now; who is no user any more, or listens to what he may not, is closed."""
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
        """Somebody connected. certified: the name in his certificate, if he has shown one."""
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
        """A client has logged in."""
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
        """Why a client may not give a command, None where it may."""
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
        """Whether a command is for a keyspace that both sides of a partition serve, or for nobody's keys."""
        if route.kind == HERE:
            return "no_auth" in route.command.flags or "no_acl_lease" in route.command.flags
        served = self.directory.route_command(route, args)
        return served.number != NOBODY and served.guarantees.partition_available

    def refuse(
        self, connection: Connection, route: CommandInfo, args: list[bytes], denied: Denial, where: str
    ) -> bytes:
        """Remember that something was refused; the error. where: toplevel, multi or lua."""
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
        """Why a script of a client may not give a command, None where it may."""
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
        if (missing, name) != ("command", b"comity.routes"):  # Clients ask that unbidden, and can do without.
            self.denials.add(connection, missing, where, name, rights.name)
        what = f"{missing} {name[:128].decode('utf-8', 'backslashreplace')}"
        self.clients.audit.note(DENIED, rights.name, connection.address, what, allowed=False)

    # -- time

    def trust(self, until_ns: int) -> None:
        """So long nothing was missed; `NEVER` where there is nothing to miss."""
        self.until_ns = until_ns
        self._timer.set(until_ns)
        self._lease_was_held |= self.context.now_ns < until_ns < NEVER
        if self.doubtful:
            self._doubt(doubtful=False)

    def doubt(self) -> None:
        """Nothing was heard for too long."""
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
    """What a client is told of a denial."""
    if denied.text:
        return denied.text.encode()
    if denied.missing == COMMAND:
        return b"NOPERM User %b has no permissions to run the '%b' command" % (user, denied.name)
    return b"NOPERM No permissions to access a %b" % (b"channel" if denied.missing == CHANNEL else b"key")
