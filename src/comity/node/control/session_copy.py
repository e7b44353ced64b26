"""Copies the client sessions of a frozen group to the groups that take over its database number in SWAPDB.

A client that retries a CLIENT ONCE request after the swap reaches those groups, which must recognize it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.router import KeyRouter
from comity.store.commands.session_export import EXPORT_SESSIONS, FIRST_POSITION, decode_page


@dataclass(eq=False)
class SessionCopy:
    """One attempt to copy the sessions of the group `source`, a page at a time. Repeating it is harmless."""

    router: KeyRouter
    source: int
    targets: Sequence[int]
    is_wanted: Callable[[], bool]
    """Returns whether this is still the controller's current swap, and its deadline has not passed."""
    done: Callable[[bool], None]
    """Called with whether all sessions have been copied."""

    def read_page(self, position: bytes = FIRST_POSITION) -> None:
        """Copy the pages from `position` on."""
        self._submit(self.source, [EXPORT_SESSIONS, position], self._on_page)

    def _submit(self, number: int, command: list[bytes], on_reply: Callable[[list[bytes]], None]) -> None:
        group = self.router.serving_handle(number)
        if group is self.router.unknown_placeholder or not self.is_wanted():
            self.done(False)
        else:
            submit_or_fail(group, [command], on_reply)

    def _on_page(self, replies: list[bytes]) -> None:
        if replies[0][:1] != b"$":
            self.done(False)
            return
        following, command = decode_page(replies[0])
        self._import_page(following, command, self.targets if command else (), [resp.OK])

    def _import_page(
        self, following: bytes, command: list[bytes], targets: Sequence[int], replies: list[bytes]
    ) -> None:
        """Import a page into the remaining targets. `replies` is the result of the previous import."""
        if replies != [resp.OK]:
            self.done(False)
        elif targets:
            self._submit(targets[0], command, partial(self._import_page, following, command, targets[1:]))
        elif following:
            self.read_page(following)
        else:
            self.done(True)
