"""The commands that spare a front of etcd's API the rights of an administrator.

COMITY.IDENTIFY checks a client's credentials by the rules of a login at this node. The front passes its
client's address, so that wrong passwords delay only that client, and `comity-allow` and the audit log apply.
It can get a token only with a password.
"""

import re
from dataclasses import dataclass

from msgspec.structs import replace

from comity.formats import resp
from comity.keyspaces.catalogue import RESTORED_VERSION, Catalogue, with_tokens
from comity.keyspaces.write_state import state_of, was_claimed
from comity.node.auth.acl import DEFAULT_USER_NAME
from comity.node.clients.audit import LOGIN
from comity.node.clients.connection import Connection
from comity.node.commands.authentication import Authenticator, AuthResult
from comity.node.commands.catalogue_updates import CatalogueUpdates
from comity.node.dispatch.local import ADMIN_FLAGS, Commands, NodeCommand, printable
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.parsing.addresses import join_address
from comity.security import revocations, tokens
from comity.security.rights import Permissions
from comity.store.command_table import TABLE, find
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError

TOKEN_LIFETIME_MS = tokens.MAX_LIFETIME_MS
"""etcd's tokens last while they are in use, so some clients never log in again. These end with a password."""
_CLUSTER_ID = re.compile(rb"[0-9a-f]{32}")
_MAP_COMMANDS = [name for name in TABLE if name.startswith(b"REV.")]


@dataclass(eq=False)
class IdentifyCommand(Commands):
    """The handlers of COMITY.IDENTIFY and COMITY.CLUSTERID."""

    updates: CatalogueUpdates
    authenticator: Authenticator

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.IDENTIFY address map [PASSWORD username password|TOKEN token|CERTIFICATE "
                "username unix-time-milliseconds]", -3, f"{ADMIN_FLAGS} secret", self._identify, "comity",
                "7.0.0", "Return the user that an etcd client logs in as, and its rights to a map"),
            NodeCommand("COMITY.CLUSTERID [cluster-id]", -1, ADMIN_FLAGS, self._cluster_id, "comity", "7.0.0",
                "Return the cluster's ID, or set it if the cluster has none"),
        )  # fmt: skip

    def _cluster_id(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """The ID is never replaced, because to a front a second one would look like a restore.

        Without an ID, the reply is empty if the cluster takes the place of another, and otherwise null.
        """
        if len(args) == 1:
            current = self.updates.control.catalogue
            found = current.settings.get(CLUSTER_ID_SETTING, "")
            is_known = found or _has_predecessor(current)
            return resp.bulk(found.encode()) if is_known else resp.null(connection.protocol)
        if len(args) > 2 or not _CLUSTER_ID.fullmatch(args[1]):
            raise CommandError(b"ERR syntax error")
        if reason := self.admission.access.gate.reason(connection):
            return resp.error(reason)
        new = {CLUSTER_ID_SETTING: args[1].decode()}

        def has_id(catalogue: Catalogue) -> bool:
            return bool(catalogue.settings.get(CLUSTER_ID_SETTING))

        def edit(catalogue: Catalogue) -> Catalogue:
            return (
                catalogue if has_id(catalogue) else replace(catalogue, settings={**catalogue.settings, **new})
            )

        return self.updates.change(connection, edit, "the cluster's ID", has_id)

    def _identify(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Reply with null, or with: the user, the commands that it may run on the map, a token if a password
        was given, and 1 if there are other users. The reply to a password is empty instead if the cluster
        first had to create its key for tokens.
        """
        host, key, access = printable(args[1]), args[2], self.admission.access
        if not self.clients.rate_limiter.allows(host):
            return resp.null(connection.protocol)
        match [*map(bytes.upper, args[3:4]), *args[4:]]:
            case []:
                rights = access.anonymous_permissions()
            case [b"TOKEN", token]:
                rights = self.authenticator.check_token(DEFAULT_USER_NAME, token).permissions
            case [b"CERTIFICATE", name, issued_ms]:
                rights = access.certified_permissions(name, integer(issued_ms))
            case [b"PASSWORD", name, password]:
                return self._log_in(connection, host, key, name, password)
            case _:
                raise CommandError(b"ERR syntax error")
        return resp.null(connection.protocol) if rights is None else self._describe(rights, key)

    def _describe(self, rights: Permissions, key: bytes, token: bytes = b"") -> bytes:
        allowed = [name for name in _MAP_COMMANDS if _may_run(rights, name, key)]
        if (info := find(b"INFO")) is not None and rights.denial(info, [b"INFO"]) is None:
            allowed.append(b"INFO")  # It guards the front's metrics.
        has_other_users = len(self.admission.access.users) > 1
        commands = resp.array([resp.bulk(name) for name in allowed])
        return resp.array(
            [resp.bulk(rights.name), commands, resp.bulk(token), resp.integer(int(has_other_users))]
        )

    def _log_in(
        self, connection: Connection, host: str, key: bytes, name: bytes, password: bytes
    ) -> bytes | None:
        if not self.updates.control.catalogue.token_key:
            return self._create_token_key(connection)

        def finish(result: AuthResult) -> bytes:
            rights = result.permissions
            self.clients.audit.record(LOGIN, name, join_address(host, 0), "etcd", allowed=rights is not None)
            if not result.rejection:
                self.authenticator.record_attempt(host, name, matched=rights is not None)
            if rights is None:
                return resp.null(connection.protocol)
            # A token gets no successor, which would outlive its expiry and its revocation.
            return self._describe(
                rights, key, self._new_token(rights.name) if result.token is None else password
            )

        return self.authenticator.verify(connection, host, name, password, finish)

    def _new_token(self, name: bytes) -> bytes:
        catalogue, now_ms = self.updates.control.catalogue, self.context.wall_ms
        issued_ms = max(now_ms, revocations.tokens_valid_from_ms(catalogue.revoked, name))
        number = self.context.random_bytes(8).hex()
        return tokens.issue(
            catalogue.token_key, tokens.Token(name, number, now_ms + TOKEN_LIFETIME_MS, issued_ms)
        )

    def _create_token_key(self, connection: Connection) -> bytes | None:
        key = self.context.random_bytes(32).hex()

        def edit(catalogue: Catalogue) -> Catalogue:
            return catalogue if catalogue.token_key else with_tokens(catalogue, key, catalogue.revoked)

        return self.updates.change(
            connection, edit, "the token", lambda each: bool(each.token_key), resp.array([])
        )


def _has_predecessor(catalogue: Catalogue) -> bool:
    """Return whether a cluster was restored, recovered or a standby, so that its clients may know more."""
    return catalogue.version >= RESTORED_VERSION or was_claimed(state_of(catalogue))


def _may_run(rights: Permissions, name: bytes, key: bytes) -> bool:
    """A command with too few arguments has no keys to check, so it gets the number that it needs."""
    command = TABLE[name]
    return rights.denial(command, [name, key, *[b"0"] * (abs(command.arity) - 2)]) is None
