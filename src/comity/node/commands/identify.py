"""The commands that spare etcd's fronts, and the tools that copy its stores, the rights of an administrator.

COMITY.IDENTIFY checks a client's credentials by the rules of a login at this node. The front passes its
client's address, so that wrong passwords delay only that client, and `comity-allow` and the audit log apply.
It can get a token only with a password, and that token is good only for etcd's API.
"""

import re
from dataclasses import dataclass

from msgspec.structs import replace

from comity.formats import resp
from comity.keyspaces import long_revisions
from comity.keyspaces.catalogue import Catalogue, with_tokens
from comity.keyspaces.databases import identity_of
from comity.node.auth.acl import DEFAULT_USER_NAME
from comity.node.clients.connection import Connection
from comity.node.commands.authentication import MAX_NAME_BYTES, Authenticator, AuthResult
from comity.node.commands.catalogue_updates import CatalogueUpdates
from comity.node.commands.front_audit import EtcdClient, words_for
from comity.node.dispatch.local import ADMIN_FLAGS, CLIENT_FLAGS, Commands, NodeCommand
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.security import revocations, tokens
from comity.security.rights import KEY, Denial, Permissions
from comity.store.command_table import TABLE
from comity.store.compat.arguments import integer
from comity.store.errors import CommandError

MAX_COUNT = 1_000_000
"""The most denials that one report counts for."""
_CLUSTER_ID = re.compile(rb"[0-9a-f]{32}")
_FRONT_COMMANDS = [*(name for name, entry in TABLE.items() if entry.group == "revmap"), b"INFO"]
"""The commands whose permissions a front asks for. INFO guards its metrics."""


@dataclass(eq=False)
class IdentifyCommand(Commands):
    """The handlers of COMITY.IDENTIFY, COMITY.CLUSTERID and REV.COPYING."""

    updates: CatalogueUpdates
    authenticator: Authenticator

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.IDENTIFY address map [CHECK|RUN commands|DENIED denied-commands count|LOGIN "
                "certified-user issue-time] [PASSWORD username password|TOKEN token|CERTIFICATE "
                "username unix-time-milliseconds]", -3, f"{ADMIN_FLAGS} secret", self._identify, "comity",
                "7.0.0", "Return an etcd client's user and its rights to a map, or audit its call"),
            NodeCommand("COMITY.CLUSTERID [cluster-id|SHORT short-keyspace|LONG long-keyspace]", -1,
                ADMIN_FLAGS, self._cluster_id, "comity", "7.0.0",
                "Return or first set the cluster's ID, or whether a keyspace has had only short revisions"),
            NodeCommand("REV.COPYING", 1, f"dangerous {CLIENT_FLAGS}", self._copying, "comity", "7.0.0",
                "Let this connection's other commands reach the etcd stores that its user may use"),
        )  # fmt: skip

    def _copying(self, connection: Connection, args: list[bytes]) -> bytes:
        self.admission.access.set_copying(connection)
        return resp.OK

    def _cluster_id(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """The ID is never replaced, because to a front a second one would look like a restore.

        Without an ID, the reply is empty if the cluster takes the place of another, and otherwise null.
        """
        if len(args) == 1:
            current = self.updates.control.catalogue
            found = current.settings.get(CLUSTER_ID_SETTING, "")
            is_known = found or long_revisions.has_predecessor(current)
            return resp.bulk(found.encode()) if is_known else resp.null(connection.protocol)
        if len(args) == 3 and args[1].upper() in (b"SHORT", b"LONG"):
            return self._revisions(connection, args[1].upper() == b"LONG", args[2].decode(errors="replace"))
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

    def _revisions(self, connection: Connection, is_long: bool, keyspace: str) -> bytes | None:
        """Return 1 if a keyspace has had only short revisions, or record that it has long ones.

        A front asks before it opens a store, so its connection is pinned to that store. After a drop, its
        writes would otherwise make a new map in `default`, which no front has opened.
        """
        metadata = self.updates.control
        current = metadata.catalogue
        if not is_long:
            identity = identity_of(current, 0, keyspace)
            self.admission.access.set_pin(
                connection, lambda: identity_of(metadata.catalogue, 0, keyspace) == identity
            )
            return resp.integer(int(long_revisions.is_short(current, keyspace)))
        if not long_revisions.is_short(current, keyspace):
            return resp.OK
        return self.updates.change(
            connection,
            lambda catalogue: long_revisions.with_long(catalogue, keyspace),
            "the note of long revisions",
            lambda catalogue: not long_revisions.is_short(catalogue, keyspace),
        )

    def _identify(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Reply with null, or with: the user, the commands that it may run on the map, a token if a password
        was given, and 1 if there are other users. The reply to a password is empty instead if the cluster
        first had to create its key for tokens.

        CHECK adds the commands that the front must announce with RUN, and 1 for a token that is aged. RUN,
        DENIED and LOGIN only write records, and reply with OK.
        """
        host = args[1][:128].decode("ascii", "backslashreplace")
        client = EtcdClient(self.admission.access, connection, host, args[2])
        null = resp.null(connection.protocol)
        if not self.clients.rate_limiter.allows(client.host):
            return null
        match [*map(bytes.upper, args[3:4]), *args[4:]]:
            case [b"PASSWORD", name, password]:
                return self._log_in(client, name, password)
            case [b"RUN", names, *credential]:
                if rights := self._check(client, credential).permissions:
                    client.record_commands(rights.name, _commands_in(names))
            case [b"DENIED", names, count, *credential]:
                found = self._check(client, credential)
                self._record_denials(
                    client, found, _commands_in(names), min(max(integer(count), 1), MAX_COUNT)
                )
            case [b"LOGIN", name, issued_ms]:
                if client.access.certified_permissions(name, integer(issued_ms)):
                    client.record_login(name, "etcd certificate")
                else:
                    client.record_failed_logins(name, "etcd certificate")
            case [b"CHECK", *credential]:
                found = self._check(client, credential)
                return (
                    self._describe_fully(client, found.permissions, found.token)
                    if found.permissions
                    else null
                )
            case _:
                rights = self._check(client, args[3:]).permissions
                return resp.array(self._describe(rights, _allowed(rights, client.key))) if rights else null
        return resp.OK

    def _check(self, client: EtcdClient, credential: list[bytes]) -> AuthResult:
        match [*map(bytes.upper, credential[:1]), *credential[1:]]:
            case []:
                return AuthResult(client.access.anonymous_permissions())
            case [b"CERTIFICATE", name, issued_ms]:
                return AuthResult(client.access.certified_permissions(name, integer(issued_ms)))
            case [b"TOKEN", token]:
                found = self.authenticator.check_token(DEFAULT_USER_NAME, token, for_etcd=True)
                if found.permissions is None:
                    signed = tokens.read_signed(self.updates.control.catalogue.token_key, token)
                    client.record_failed_logins(signed.user if signed else b"", "etcd token")
                return found
            case _:
                raise CommandError(b"ERR syntax error")

    def _describe(self, rights: Permissions, allowed: list[bytes], token: bytes = b"") -> list[bytes]:
        has_other_users = len(self.admission.access.users) > 1
        commands = resp.array([resp.bulk(name) for name in allowed])
        return [resp.bulk(rights.name), commands, resp.bulk(token), resp.integer(int(has_other_users))]

    def _describe_fully(self, client: EtcdClient, rights: Permissions, token: tokens.Token | None) -> bytes:
        allowed = _allowed(rights, client.key)
        audited = resp.array([resp.bulk(name) for name in allowed if client.audited_text(name)])
        return resp.array(
            [*self._describe(rights, allowed), audited, resp.integer(int(self._is_aged(token)))]
        )

    def _is_aged(self, token: tokens.Token | None) -> bool:
        if token is None or not token.is_only_for_etcd:
            return False
        return self.context.wall_ms > token.issued_ms + tokens.ETCD_IDLE_MS

    def _record_denials(self, client: EtcdClient, found: AuthResult, names: list[bytes], count: int) -> None:
        """A call that has its permissions was denied because its token had lain idle."""
        if (rights := found.permissions) is None:
            return
        allowed = _allowed(rights, client.key)
        if missing := [name for name in names if name not in allowed]:
            denial = rights.denial(TABLE[missing[0]], words_for(missing[0], client.key))
            client.record_denials(rights.name, denial or Denial(KEY, client.key), count)
        elif self._is_aged(found.token):
            client.record_failed_logins(rights.name, "etcd token", count)

    def _log_in(self, client: EtcdClient, name: bytes, password: bytes) -> bytes | None:
        if not self.updates.control.catalogue.token_key:
            return self._create_token_key(client.front)

        def finish(result: AuthResult) -> bytes:
            rights = result.permissions
            if not result.rejection:
                self.authenticator.record_attempt(client.host, name, matched=rights is not None)
            if rights is None:
                client.record_failed_logins(name[:MAX_NAME_BYTES], "etcd")
                return resp.null(client.front.protocol)
            client.record_login(name, "etcd")
            # A token gets no successor, which would outlive its expiry and its revocation.
            token = self._new_token(rights.name) if result.token is None else password
            return resp.array(self._describe(rights, _allowed(rights, client.key), token))

        return self.authenticator.verify(client.front, client.host, name, password, finish)

    def _new_token(self, name: bytes) -> bytes:
        catalogue, now_ms = self.updates.control.catalogue, self.context.wall_ms
        issued_ms = max(now_ms, revocations.tokens_valid_from_ms(catalogue.revoked, name))
        number = tokens.ETCD_ID_PREFIX + self.context.random_bytes(8).hex()
        return tokens.issue(
            catalogue.token_key, tokens.Token(name, number, now_ms + tokens.MAX_LIFETIME_MS, issued_ms)
        )

    def _create_token_key(self, connection: Connection) -> bytes | None:
        key = self.context.random_bytes(32).hex()

        def edit(catalogue: Catalogue) -> Catalogue:
            return catalogue if catalogue.token_key else with_tokens(catalogue, key, catalogue.revoked)

        return self.updates.change(
            connection, edit, "the token", lambda each: bool(each.token_key), resp.array([])
        )


def _commands_in(names: bytes) -> list[bytes]:
    """Return those of a list with commas that a front asks for."""
    listed = names.upper().split(b",", len(_FRONT_COMMANDS))
    return [name for name in _FRONT_COMMANDS if name in listed]


def _allowed(rights: Permissions, key: bytes) -> list[bytes]:
    return [name for name in _FRONT_COMMANDS if _may_run(rights, name, key)]


def _may_run(rights: Permissions, name: bytes, key: bytes) -> bool:
    return rights.denial(TABLE[name], words_for(name, key)) is None
