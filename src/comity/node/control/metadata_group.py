"""This node's copy of the catalogue, and proposals to change it.

The metadata group is the log of the `default` keyspace, and the catalogue is a value in its state machine. A
change is a compare-and-swap of the whole catalogue: it succeeds only if the version is still the same.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from comity.formats import resp
from comity.keyspaces import catalogue
from comity.keyspaces.catalogue import Catalogue, GroupSpec, KeyspaceError
from comity.keyspaces.creation import Edit
from comity.node.groups.internal_requests import submit
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, Members
from comity.store.commands.catalogue import NAME

ATTEMPTS = 20
"""The maximum number of attempts for a catalogue change that conflicts with other changes."""

WAITING_CHANGES = 100
SOON_NS = 900 * MILLISECOND_NS


class Change(msgspec.Struct, eq=False):
    """A requested catalogue change whose caller has not been answered yet."""

    edit: Edit
    what: str
    holds: Callable[[Catalogue], bool]
    """Returns whether the change has taken effect in a catalogue."""
    done: Callable[[bytes], None]
    """Called once with the RESP reply."""
    due_ns: int
    begun: Callable[[Catalogue], bool] | None
    """For a long-running change, returns whether it has started and will continue in the background."""
    refused: Callable[[Catalogue], str]
    """Returns the reason why the change has failed for good, or an empty string if it may still succeed."""
    soon_ns: int
    """A long-running change is awaited until this time. After it, having started is enough for an
    OK reply.
    """
    seen: bool = False
    """Whether the catalogue is known to include the edit. Always true unless the change is long-running."""
    attempts: int = 0


class ControlGroup:
    """Holds this node's copy of the catalogue, and proposes changes to the metadata group."""

    def __init__(
        self,
        context: NodeContext,
        directory: KeyRouter,
        first_users: dict[bytes, bytes],
        refresh: Callable[[], None],
    ) -> None:
        self.refresh = refresh
        """Brings `catalogue` up to date with the applied log. A change that conflicted is retried on it."""
        self.first_users = first_users
        """The users that a new cluster starts with. They are proposed while the catalogue has none."""
        self.context = context
        self.directory = directory
        self.catalogue = catalogue.EMPTY
        """The catalogue that this node has most recently adopted."""
        self.unsettled: dict[str, GroupSpec] = {}
        """The groups that may still need action from the controller, by name. See `is_settled`."""
        self.version = 0
        """The version of the adopted catalogue."""
        self.ready = False
        """Whether the adopted catalogue includes everything that was committed before this node started."""
        self.waiting: list[Change] = []
        """The requested changes whose callers have not been answered yet."""

    @property
    def leads(self) -> bool:
        """Whether this node leads the metadata group, and therefore runs the controller."""
        return self.directory.default.is_leader

    @property
    def driver(self) -> dict[int, tuple[int, int]]:
        """The worker assignment for migrations out of the metadata group: this node if it leads,
        else empty.
        """
        return {0: (self.context.node, self.context.incarnation)} if self.leads else {}

    @property
    def governed(self) -> bool:
        """Whether the catalogue contains anything for the controller to manage. If not, nodes send no
        reports.
        """
        catalogue = self.catalogue
        return bool(
            catalogue.keyspaces
            or catalogue.machines
            or catalogue.users_changed
            or catalogue.migrations
            or catalogue.desired
            or catalogue.leftovers
        )

    @property
    def members(self) -> Members:
        """The members of the cluster."""
        return self.directory.default.core.members

    def put(self, after: Catalogue, then: Callable[[list[bytes]], None]) -> None:
        """Propose replacing the current catalogue with `after`, and pass the metadata group's reply to
        `on_reply`.
        """
        after = catalogue.with_spaces(after, self.context.draw)
        after = msgspec.structs.replace(after, version=self.catalogue.version + 1)
        command = [NAME, b"%d" % self.version, catalogue.encode(after)]
        submit(self.directory.default, [command], then)

    def change(
        self,
        edit: Edit,
        what: str,
        holds: Callable[[Catalogue], bool],
        done: Callable[[bytes], None],
        begun: Callable[[Catalogue], bool] | None = None,
        refused: Callable[[Catalogue], str] = lambda _: "",
    ) -> None:
        """Apply `edit` to the catalogue, retrying on conflicts.

        `done` receives the reply once the change has taken effect, failed or timed out. `description` names
        the change in the timeout error. The other arguments are described in `PendingChange`.
        """
        if len(self.waiting) >= WAITING_CHANGES:
            done(
                resp.error(
                    f"TRYAGAIN {WAITING_CHANGES} metadata changes are in progress: nothing was done; try "
                    "again later"
                )
            )
            return
        now_ns = self.context.now_ns
        due_ns = now_ns + self.context.bounds.request_deadline_ns
        change = Change(edit, what, holds, done, due_ns, begun, refused, now_ns + SOON_NS, begun is None)
        self.waiting.append(change)
        self.context.timers.invalidate(TimerId.CATALOGUE)
        self._try(change)

    def _try(self, change: Change) -> None:
        change.attempts += 1
        try:
            after = change.edit(self.catalogue)
        except KeyspaceError as error:
            self._end(change, resp.error(f"ERR {error}"))
            return
        if after is not self.catalogue:
            self.put(after, lambda replies: self._tried(change, replies[0]))

    def _tried(self, change: Change, reply: bytes) -> None:
        change.seen = change.seen or reply == resp.OK
        if change not in self.waiting or reply == resp.OK:
            return
        if (reply.startswith(b"-CONFLICT") or reply == HELD) and change.attempts < ATTEMPTS:
            self.refresh()
            self._try(change)
            return
        self._end(change, reply)

    def was_dropped(self, number: int) -> bool:
        """Return whether a group with this ID once existed and has been removed."""
        numbers = range(catalogue.FIRST_GROUP_ID, catalogue.FIRST_GROUP_ID + self.catalogue.numbers)
        return number in numbers and all(
            keyspace.number != number for keyspace in self.catalogue.keyspaces.values()
        )

    @property
    def due_ns(self) -> int:
        """The earliest time at which a pending change needs a reply."""
        now_ns = self.context.now_ns
        return min(
            [
                change.soon_ns if change.begun and now_ns < change.soon_ns else change.due_ns
                for change in self.waiting
            ],
            default=NEVER,
        )

    def answer_waiting(self, unconfirmed: Callable[[], list[int]]) -> None:
        """Reply for each pending change that has taken effect, failed or timed out.

        `unconfirmed` returns the members that have not confirmed the newest catalogue.
        """
        for change in list(self.waiting):
            under_way = change.begun is not None and change.begun(self.catalogue)
            if change.seen and change.holds(self.catalogue):
                self._end(change, resp.OK)
            elif change.seen and (reason := change.refused(self.catalogue)):
                self._end(change, resp.error(f"ERR {reason}"))
            elif under_way and self.context.now_ns >= change.soon_ns:
                self._end(change, resp.OK)  # The change continues in the background.
            elif self.context.now_ns >= change.due_ns:
                missing = unconfirmed()
                words = f"; not confirmed by nodes {', '.join(map(str, missing))}" if missing else ""
                self._end(
                    change,
                    resp.error(
                        f"INDETERMINATE {change.what} has not taken effect yet, but still "
                        f"may{words}; see KEYSPACE LIST"
                    ),
                )

    def _end(self, change: Change, reply: bytes) -> None:
        if change in self.waiting:
            self.waiting.remove(change)
            change.done(reply)
