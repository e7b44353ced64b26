"""Records what a front reports of etcd's clients, in the audit log and in ACL LOG.

A record is like that of a Redis client which runs the same REV command. Its address has the port 0, because a
front checks all connections of a client together.
"""

import re
from typing import NamedTuple

from comity.node.auth.acl import AccessControl
from comity.node.auth.acl_log import AUTH
from comity.node.clients.audit import COMMAND, DENIED, LOGIN
from comity.node.clients.connection import Connection
from comity.parsing.addresses import join_address
from comity.security.rights import Denial
from comity.store.command_table import TABLE

_CLIENT_FIELDS = re.compile(r" (addr|user)=\S*")


def words_for(name: bytes, key: bytes) -> list[bytes]:
    """Return a command on a map. With too few arguments it has no keys, so it gets as many as it needs."""
    return [name, key, *[b"0"] * (abs(TABLE[name].arity) - 2)] if name != b"INFO" else [name]


class EtcdClient(NamedTuple):
    """A client at `host` of the front that has opened the connection `front`, and serves the map `key`."""

    access: AccessControl
    front: Connection
    host: str
    key: bytes

    def audited_text(self, name: bytes) -> str | None:
        """Return the record of a command, or None unless `comity-audit-commands` selects it."""
        audit = self.access.clients.audit
        return (
            audit.text_if_selected(TABLE[name], words_for(name, self.key)) if audit.audited_commands else None
        )

    def record_commands(self, user: bytes, names: list[bytes]) -> None:
        """Record the selected commands of a call that is about to run."""
        for text in filter(None, map(self.audited_text, names)):
            self.access.clients.audit.record(COMMAND, user, self._address, text)

    def record_login(self, user: bytes, how: str) -> None:
        """Record a successful login."""
        self.access.clients.audit.record(LOGIN, user, self._address, how)

    def record_failed_logins(self, user: bytes, how: str, count: int = 1) -> None:
        """Record credentials that were refused."""
        self.access.clients.audit.record_denials(LOGIN, user, self._address, how, count)
        self._add_to_acl_log(user, Denial(AUTH, b"AUTH"), count)

    def record_denials(self, user: bytes, denial: Denial, count: int) -> None:
        """Record calls that lacked a permission."""
        self.access.context.metrics.commands_denied += count
        what = f"{denial.missing} {denial.name[:128].decode(errors='backslashreplace')}"
        self.access.clients.audit.record_denials(DENIED, user, self._address, what, count)
        self._add_to_acl_log(user, denial, count)

    @property
    def _address(self) -> str:
        return join_address(self.host, 0)

    def _add_to_acl_log(self, user: bytes, denial: Denial, count: int) -> None:
        """The entry describes the front's connection, but with its client's address and user."""
        log = self.access.acl_log
        fields = {
            "addr": self._address,
            "user": "(none)" if denial.missing == AUTH else user.decode("latin-1"),
        }
        client = _CLIENT_FIELDS.sub(lambda at: f" {at[1]}={fields[at[1]]}", log.describe_client(self.front))
        log.add(self.front, denial.missing, "toplevel", denial.name, user, client=client, count=count)
