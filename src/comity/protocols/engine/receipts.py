"""Receipts, from which a node learns the outcome of a commit whose reply was lost.

Without them, a restart of the backend would lose the elements that were being popped. A node has one row for
each batch that it may have in flight. A commit writes a new token there, on condition that the row is
unchanged. So the token shows that the commit has taken effect, and any other write to the row rules it out.
"""

from __future__ import annotations

from typing import NamedTuple

from comity.protocols.engine.contract import ABSENT, ANY, Commit, Row, Space, TransactionalEngine, Unavailable
from comity.replica import NodeId

RECEIPTS = b"o"
"""The row key prefix of receipts."""


def receipt_place(node: NodeId, slot: int) -> bytes:
    """Return the key of one of a node's rows."""
    return b"%s%d.%d" % (RECEIPTS, node, slot)


class Receipt(NamedTuple):
    """The receipt of one commit."""

    place: bytes
    version: int
    """The version of the row before the commit."""
    token: bytes

    def added_to(self, commit: Commit) -> Commit:
        """Return a commit that also checks and writes this receipt."""
        return commit._replace(
            versions={**commit.versions, self.place: self.version},
            rows=[*commit.rows, Row(self.place, self.token, ANY)],
        )

    def settle(self, engine: TransactionalEngine, space: Space) -> bool | None:
        """Return True if the commit has taken effect, False if it never will, or None if another writer of
        the row hides the outcome. The call blocks, and may be repeated after an error.

        A receipt that is found is written again, because a backend may show a commit that is not durable yet.
        """
        (row,) = engine.snapshot(space, [self.place], ())[:1] or [Row(self.place, None, ABSENT)]
        is_done, cancelled = row.value == self.token, b"not " + self.token
        if not (is_done or row.value == cancelled or row.version == self.version):
            return None
        verdict = Row(self.place, self.token if is_done else cancelled, ANY)
        if engine.commit(space, Commit({self.place: row.version}, (), (), [verdict])):
            raise Unavailable("a delayed write has just arrived")
        return is_done
