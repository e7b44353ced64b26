"""A peek: linearizable reads that find out whether a blocking pop has anything to take.

A pop in the log cannot be withdrawn. It would take an element that is pushed just after its client has left,
and in an outage its outcome would be unknown. So a pop goes to the log only if there is a sign of data, and
an idle worker writes and locks nothing.

Keys in several groups are read at different instants, between which an element could move from one to
another. If a second round finds the same versions, they were all missing at one instant.

An external backend is asked with EXISTS instead, which every driver supports.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from comity.node.clients.session import Session
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import KEY_MOVED, MOVED, TIMEOUT_PREFIXES
from comity.store.commands import migration
from comity.store.commands.two_phase import decode_versions_reply, encode_versions

MAX_ROUNDS = 4
"""If the versions keep changing for this many rounds, the pop itself has to decide."""


@dataclass(eq=False)
class Peek:
    """One peek, and its result when `done` is called."""

    context: NodeContext
    router: KeyRouter
    keys_by_group: dict[GroupHandle, list[bytes]]
    tokens: dict[int, bytes]
    """The client's session tokens, which the reads advance."""
    is_atomic: bool
    """Whether `is_empty` has to hold for all keys at one instant."""
    done: Callable[[Peek], None]
    error: bytes = b""
    is_empty: bool = False
    _versions: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    _earlier_versions: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    _rounds: int = 0
    _unanswered: int = 0

    def start(self) -> None:
        """Send the first round of reads."""
        self._catalogue_version = self.context.catalogue_version
        self._read()

    def has_found(self, key: bytes) -> bool:
        """Return whether a key existed in the last round. In an external backend, it may be another one."""
        return self._versions[key][0] != 0

    def _read(self) -> None:
        self._earlier_versions, self._versions = self._versions, {}
        self._rounds, self._unanswered = self._rounds + 1, len(self.keys_by_group)
        for group, keys in self.keys_by_group.items():
            sender = new_session(self.context, session=Session(tokens=self.tokens))
            if group.is_external:
                read, on_reply = [b"EXISTS", *keys], partial(self._on_count, keys)
            else:
                read, on_reply = encode_versions(self._catalogue_version, keys), partial(self._on_reply, keys)
            if error := submit(group, [read], on_reply, sender):
                on_reply([error])

    def _on_count(self, keys: Sequence[bytes], replies: list[bytes]) -> None:
        """Handle the reply of the only group. A lasting error is left for the pop itself to report."""
        if replies[0].startswith(TIMEOUT_PREFIXES):
            self.error = MOVED if replies[0] == KEY_MOVED else replies[0]
        else:
            self.is_empty = replies[0] == b":0\r\n"
            self._versions = dict.fromkeys(keys, (int(not self.is_empty), 0))
        self.done(self)

    def _on_reply(self, keys: Sequence[bytes], replies: list[bytes]) -> None:
        if replies[0][:1] == b"$":
            self._versions.update(zip(keys, decode_versions_reply(replies[0]), strict=True))
        elif not self.error:
            self.error = MOVED if replies[0] == migration.MOVED else replies[0]
        self._unanswered -= 1
        if self._unanswered:
            return
        if not (self.error or any(map(self.has_found, self._versions))):
            is_one_read = len(self.keys_by_group) == 1
            self.is_empty = is_one_read or not self.is_atomic or self._versions == self._earlier_versions
            if not self.is_empty and self._rounds < MAX_ROUNDS:
                if all(self.router.serving_handle(group.number) is group for group in self.keys_by_group):
                    self._read()
                    return
                self.error = MOVED
        self.done(self)
