"""The controller's side of SWAPDB: freezes the groups of both databases, gives each database the other's
client sessions, and then finishes the swap.

See `comity.keyspaces.database_swaps`. A new controller simply freezes the groups again.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from comity.formats import resp
from comity.keyspaces import database_swaps
from comity.keyspaces.catalogue import Catalogue, DatabaseSwap
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.session_copy import SessionCopy
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.store.commands.migration import FREEZE
from comity.units import SECOND_NS

SWAP_TIMEOUT_NS = 2 * SECOND_NS
"""A swap is cancelled after this long, so that the commands that wait for it do not time out."""


@dataclass(eq=False)
class _Progress:
    """What this controller has achieved so far for one swap."""

    request: str
    """The unique name of the SWAPDB request."""
    deadline_ns: int
    frozen_groups: set[int] = field(default_factory=set)
    pending_groups: set[int] = field(default_factory=set)
    """The groups with a freeze command or a copy of their client sessions in flight."""
    copied_groups: set[int] = field(default_factory=set)
    """The groups whose client sessions the other database has."""


@dataclass(eq=False)
class SwapCoordinator:
    """Advances the running swap of two databases."""

    context: NodeContext
    metadata: MetadataGroup
    router: KeyRouter
    on_progress: Callable[[], None]
    """Makes the controller call `next_change` soon."""
    _progress: _Progress | None = None

    def next_change(self, catalogue: Catalogue) -> Catalogue | None:
        """Return the catalogue with the swap finished or cancelled, or None if there is nothing to do yet."""
        swap, progress = catalogue.swap, self._progress
        if swap is None:
            return None
        if progress is None or progress.request != swap.request:
            progress = self._progress = _Progress(swap.request, self.context.now_ns + SWAP_TIMEOUT_NS)
        # A group that has been removed was frozen by its migration, and only newer catalogues name its heirs.
        remaining = [
            number
            for number in swap.groups
            if number not in progress.frozen_groups and not self.metadata.was_dropped(number)
        ]
        succeeded = not remaining and self._copy_sessions(catalogue, swap, progress)
        if succeeded or self.context.now_ns >= progress.deadline_ns:
            return database_swaps.finish(catalogue, succeeded=succeeded)
        for number in remaining:
            group = self.router.serving_handle(number)
            if number not in progress.pending_groups and group is not self.router.unknown_placeholder:
                progress.pending_groups.add(number)
                command = [FREEZE, b"%d" % self.metadata.version]
                submit_or_fail(group, [command], partial(self._on_reply, progress, number))
        return None

    def _copy_sessions(self, catalogue: Catalogue, swap: DatabaseSwap, progress: _Progress) -> bool:
        """Start the copies of client sessions that are missing. Return whether none is missing."""
        first, second = (database_swaps.group_numbers(catalogue, each) for each in (swap.first, swap.second))

        def is_wanted() -> bool:
            return self._progress is progress and self.context.now_ns < progress.deadline_ns

        for sources, targets in ((first, second), (second, first)):
            for number in sources:
                if number not in progress.copied_groups and number not in progress.pending_groups:
                    progress.pending_groups.add(number)
                    done = partial(self._on_copied, progress, number)
                    SessionCopy(self.router, number, targets, is_wanted, done).read_page()
        return progress.copied_groups.issuperset((*first, *second))

    def _on_copied(self, progress: _Progress, number: int, succeeded: bool) -> None:
        progress.pending_groups.discard(number)
        if succeeded:
            progress.copied_groups.add(number)
            self.on_progress()

    def _on_reply(self, progress: _Progress, number: int, replies: list[bytes]) -> None:
        progress.pending_groups.discard(number)
        if replies == [resp.OK]:
            progress.frozen_groups.add(number)
            self.on_progress()
