"""The transaction that a client is putting together with WATCH and MULTI."""

import msgspec

from comity.node.clients.command_info import CommandInfo, without_once

_ABORTED: tuple[int, list[bytes]] = (-1, [])
"""The value of `Multi.unconfirmed_watch` that no WATCH can confirm, as when another has followed the one that
failed.
"""


class Multi(msgspec.Struct, eq=False):
    """The watched keys and queued commands of one connection. `node.txn.route` fills it."""

    commands: list[tuple[CommandInfo, list[bytes]]] | None = None
    """The commands queued since MULTI, or None outside a transaction."""
    size_bytes: int = 0
    """The size of the commands queued since MULTI, plus that of the watched keys."""
    failed: bool = False
    """Whether a command was rejected since MULTI, so that EXEC must abort."""
    database: int | None = None
    """The database of the last valid SELECT that was queued since MULTI, or None if there is none."""
    must_catch_up: bool = False
    """Whether EXEC has yet to learn of the current databases, for a queued FLUSHALL or a SELECT that this
    node's catalogue rejects.
    """
    late_changes: set[bytes] = set()
    """The names of the commands queued since MULTI that change the login or the function libraries."""
    watches: dict[tuple[int, bytes], tuple[int, int]] = {}
    """For each watched (group ID, key), the key's version and last deletion when it was first watched."""
    watch_epoch: int = 0
    """The newest swap epoch at the time of the first WATCH, by which EXEC detects a later SWAPDB. See
    `KeyRouter.swap_epochs`.
    """
    unconfirmed_watch: tuple[int, list[bytes]] | None = None
    """The database and keys of a WATCH that has not succeeded. EXEC aborts unless a repetition of it does."""
    has_view_failed: bool = False
    """Whether EXEC was put back because it could not run on a view. This outlasts `discard`."""
    direct_exec: list[bytes] = []
    """The EXEC of the latest transaction that has skipped the queue, with its CLIENT ONCE if it has one."""

    def on_rejected(self) -> None:
        """Make EXEC abort, if the command that was just rejected belongs to a transaction."""
        self.failed = self.commands is not None

    def on_timed_out(self, args: list[bytes]) -> None:
        """Abort the transaction of a command that has waited in vain. Only EXEC ends it: the commands that
        follow any other must not run by themselves.
        """
        if without_once(args)[0].upper() == b"EXEC":
            self.discard()
        else:
            self.on_rejected()

    def on_caught_up(self) -> None:
        """Let EXEC proceed, now that the node knows the current databases."""
        self.must_catch_up = False

    def reopen(
        self,
        commands: list[tuple[CommandInfo, list[bytes]]],
        watches: dict[tuple[int, bytes], tuple[int, int]],
    ) -> None:
        """Restore a transaction whose EXEC goes back to the queue."""
        self.commands, self.watches = commands, watches

    def discard(self) -> None:
        """Leave MULTI and unwatch all keys."""
        self.commands = None
        self.size_bytes = 0
        self.failed = self.must_catch_up = False
        self.database = None
        self.late_changes, self.watches = set(), {}  # A `Checkpoint` may share the old ones.
        self.unconfirmed_watch = None

    def on_view_failed(self) -> None:
        """Keep the next attempt of EXEC from running on a view."""
        self.has_view_failed = True

    def take_view_failure(self) -> bool:
        """Return and clear `has_view_failed`."""
        has_failed, self.has_view_failed = self.has_view_failed, False
        return has_failed

    def begin_watch(self, database: int, keys: list[bytes]) -> None:
        """Record that the client has asked to watch `keys`. Until `confirm_watch`, EXEC aborts."""
        watch = (database, keys)
        self.unconfirmed_watch = watch if self.unconfirmed_watch in (None, watch) else _ABORTED

    def add_watches(self, group_id: int, keys: list[bytes], versions: list[tuple[int, int]]) -> None:
        """Record the versions of keys in one group. A key that is already watched keeps its version."""
        for key, version in zip(keys, versions, strict=True):
            if (group_id, key) not in self.watches:
                self.watches[group_id, key] = version
                self.size_bytes += len(key)

    def confirm_watch(self) -> None:
        """Record that all keys of the last `begin_watch` are watched."""
        if self.unconfirmed_watch is not _ABORTED:
            self.unconfirmed_watch = None

    def abort_watches(self) -> None:
        """Make EXEC abort, whatever versions the watched keys have by then."""
        self.unconfirmed_watch = _ABORTED

    def withdraw_watch(self, unconfirmed: tuple[int, list[bytes]] | None) -> None:
        """Undo the `begin_watch` of a mistaken WATCH, before which `unconfirmed` was the unconfirmed one."""
        if unconfirmed is not None or self.unconfirmed_watch is not _ABORTED:
            self.unconfirmed_watch = unconfirmed

    def unwatch(self) -> None:
        """Unwatch all keys."""
        self.size_bytes -= sum(len(key) for _, key in self.watches)
        self.watches.clear()
        self.unconfirmed_watch = None
