"""Rejects clients' writes during a write block and on a standby; see `comity.keyspaces.write_state`.

`AccessControl` consults the gate along with the ACLs, so it applies wherever they do, and costs nothing while
it is open. The node's own writes, such as expiry and migrations, never pass through it.
"""

from dataclasses import dataclass

from comity.formats import phrases
from comity.keyspaces.catalogue import WriteState
from comity.keyspaces.write_state import OPEN, advanced
from comity.node.clients.command_info import LOCAL, without_once
from comity.node.clients.connection import Connection
from comity.security.databases import KEYSPACE_WRITES
from comity.store.command_table import arity_fits, find, keys_of

BLOCKED = (
    "READONLY writes are blocked for a cutover: nothing was done; `comity cutover --lift URL` ends the block"
)
STANDBY = "READONLY this cluster is a standby: nothing was done; `comity promote` makes it writable"
FENCED = f"READONLY {phrases.FENCED_FOLLOWER} was replaced, or its standby was promoted: nothing was done"

_WRITING_SUBCOMMANDS = {
    b"FUNCTION": (b"LOAD", b"DELETE", b"FLUSH", b"RESTORE"),
    b"KEYSPACE": (*KEYSPACE_WRITES, b"RESERVE"),
}
"""The node commands that change data although they lack the flag `write`."""


def is_write(args: list[bytes]) -> bool:
    """Return whether a command changes data. A script does not count: each of its calls is checked."""
    args = without_once(args)
    if not args or (command := find(args[0])) is None:
        return False
    subcommands = _WRITING_SUBCOMMANDS.get(command.name, ())
    return "write" in command.flags or (len(args) > 1 and args[1].upper() in subcommands)


@dataclass(eq=False)
class WriteGate:
    """A node's copy of the write state, and the decisions that follow from it."""

    state: WriteState = OPEN
    progress: tuple[str, int] = ("", 0)
    """The follower that has last reported, and the time up to which it has delivered the data."""
    store_prefixes: tuple[bytes, ...] = ()
    """The prefixes of the keyspaces that are reserved for etcd's stores."""

    @property
    def latest(self) -> WriteState:
        """The state, with progress that is not stored yet."""
        return advanced(self.state, *self.progress)

    def status(self, wall_ms: int) -> dict[str, str | int]:
        """Return the fields for INFO and the node's status."""
        state = self.latest
        if not state.follower:
            return {"writes": "blocked" if state.is_blocked else "open"}
        return {
            "writes": "standby",
            "standby_source": state.source,
            "standby_as_of_ms": state.as_of_ms,
            "standby_lag_ms": state.lag_ms(wall_ms),
        }

    def reason(self, connection: Connection) -> str:
        """Return the error text for a connection's writes, or "" if it may write."""
        if connection.login.follower != self.state.follower:
            if connection.login.follower:
                return FENCED
            return BLOCKED if self.state.is_blocked else STANDBY
        return BLOCKED if self.state.is_blocked else ""

    def rejection(self, connection: Connection, kind: int, args: list[bytes]) -> str:
        """Return the error text if a client may not run a command of this kind, or else ""."""
        # A sub-request is part of a command that has passed already, and must not be left half done.
        if connection.is_subrequest or not (reason := self.reason(connection)):
            return ""
        if kind == LOCAL and without_once(args)[0].upper() == b"EXEC":
            writes = any(is_write(queued) for _, queued in connection.multi.commands or ())
            return f"EXECABORT {phrases.DISCARDED}{reason}" if writes else ""
        return reason if is_write(args) and not self._is_spared(connection, args) else ""

    def _is_spared(self, connection: Connection, args: list[bytes]) -> bool:
        """Return whether a write is to a store, which the block leaves writable."""
        if not self.state.spares_stores or connection.login.follower or connection.next_database:
            return False
        words = without_once(args)
        keys = (
            keys_of(command, words) if (command := find(words[0])) and arity_fits(command, len(words)) else []
        )
        return bool(keys) and all(key.startswith(self.store_prefixes) for key in keys)
