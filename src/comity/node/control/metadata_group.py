"""The control group as this node sees it: the catalogue it has decided on, and changes that are put to it.

The control group is the log of the `default` keyspace; the catalogue is a value in its state. A change is a
new catalogue, which the log takes only where nothing else has changed it since.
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
"""How often a change is tried anew because another came before it."""

WAITING_CHANGES = 100
SOON_NS = 900 * MILLISECOND_NS


class Change(msgspec.Struct, eq=False):
    """A client's wish to change the catalogue."""

    edit: Edit
    what: str
    holds: Callable[[Catalogue], bool]
    """Whether it is in force."""
    done: Callable[[bytes], None]
    """Given the reply."""
    due_ns: int
    begun: Callable[[Catalogue], bool] | None
    """Whether what may take long is under way, and goes on by itself."""
    refused: Callable[[Catalogue], str]
    """Why it never will be in force, "" as long as it may."""
    soon_ns: int
    """Until then it may be done."""
    seen: bool = False
    """Whether this node goes by a catalogue with the change."""
    attempts: int = 0


class ControlGroup:
    """Holds the catalogue, and puts changes of it to the log."""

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
        """The users of a new cluster, as long as its catalogue has none."""
        self.context = context
        self.directory = directory
        self.catalogue = catalogue.EMPTY
        """As this node has adopted it."""
        self.unsettled: dict[str, GroupSpec] = {}
        """The keyspaces of it about which something may be left to do, see `is_settled`."""
        self.version = 0
        """Of this catalogue."""
        self.ready = False
        """Whether it is as new as anything that was committed before this node started."""
        self.waiting: list[Change] = []
        """Changes that are not in force yet."""

    @property
    def leads(self) -> bool:
        """Whether this node leads the control group, and so governs."""
        return self.directory.default.is_leader

    @property
    def driver(self) -> dict[int, tuple[int, int]]:
        """The node itself as who sees to moves out of the control group, if it leads it."""
        return {0: (self.context.node, self.context.incarnation)} if self.leads else {}

    @property
    def governed(self) -> bool:
        """Whether there is anything to govern; else nobody reports."""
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
        """Have the control group replace the catalogue of now by this one; `then` gets its answer."""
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
        """Change the catalogue. done is called with the reply: once the change holds, or when it cannot be,
        or when the deadline has passed, with what is known. begun, refused: see `Change`."""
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
        """Whether there was a group of that number, and is none any more."""
        numbers = range(catalogue.FIRST_GROUP_ID, catalogue.FIRST_GROUP_ID + self.catalogue.numbers)
        return number in numbers and all(
            keyspace.number != number for keyspace in self.catalogue.keyspaces.values()
        )

    @property
    def due_ns(self) -> int:
        """When somebody who waits is to be told something."""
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
                self._end(change, resp.OK)  # It goes on without anybody waiting for it.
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
