"""Copies the client sessions of a frozen group to the groups that take over its database number in SWAPDB.

A client that retries a CLIENT ONCE request after the swap reaches those groups, which must recognize it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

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
        """Send a command to a group. If it is not sent, the reply is empty."""
        group = self.router.serving_handle(number)
        if group is self.router.unknown_placeholder or not self.is_wanted():
            on_reply([b""])
        else:
            submit_or_fail(group, [command], on_reply)

    def _on_page(self, replies: list[bytes]) -> None:
        if replies[0][:1] != b"$":
            self.done(False)
            return
        following, command = decode_page(replies[0])
        if command and self.targets:
            self._import_page(following, command)
        else:
            self._continue_at(following)

    def _import_page(self, following: bytes, command: list[bytes]) -> None:
        """Import a page into all targets at once, because the swap's deadline does not grow with them."""
        outcomes: list[bool] = []

        def on_reply(replies: list[bytes]) -> None:
            outcomes.append(replies == [resp.OK])
            if len(outcomes) < len(self.targets):
                return
            if all(outcomes):
                self._continue_at(following)
            else:
                self.done(False)

        for number in self.targets:
            self._submit(number, command, on_reply)

    def _continue_at(self, following: bytes) -> None:
        if following:
            self.read_page(following)
        else:
            self.done(True)
