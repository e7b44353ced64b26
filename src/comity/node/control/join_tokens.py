"""Who may join a cluster that has users: a node that shows its invitation, once.

`comity member add` makes one. The control group keeps its hash until the node has shown it; from then on the
node is known by its data directory, so that nobody else can come with the same words.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass
from hashlib import sha256

from comity.keyspaces.catalogue import Catalogue, with_join_tokens
from comity.node.control.metadata_group import ControlGroup

JOINED = "="
"""Stands before the name of the data directory of a node that has shown its invitation."""


def hashed(invitation: str) -> str:
    """What is kept of an invitation."""
    return sha256(invitation.encode()).hexdigest()


@dataclass(eq=False)
class JoinTokens:
    """Looks at nodes that dial."""

    control: ControlGroup

    def objection(self, node: int, directory: str, invitation: str) -> str:
        """Why a node that dials is not the one that was invited; "" where it is, or nobody was."""
        kept = self.control.catalogue.join_tokens.get(node)
        if kept is None:
            return ""
        if kept.startswith(JOINED):
            if hmac.compare_digest(kept.encode(), (JOINED + directory).encode()):
                return ""
            return (
                f"node {node} has already joined with a different data directory: remove it and add "
                "a new node"
            )
        if not hmac.compare_digest(kept, hashed(invitation)):
            shows = "presented the wrong join token" if invitation else "presented no join token"
            return (
                f"node {node} {shows}: start it with --join-token; COMITY.TOKEN INVITE {node} "
                "creates a new token"
            )
        self._joined(node, directory)
        return ""

    def _joined(self, node: int, directory: str) -> None:
        """The invitation was shown: it is worth nothing any more."""
        joined = JOINED + directory

        def edit(catalogue: Catalogue) -> Catalogue:
            if node not in catalogue.join_tokens or catalogue.join_tokens[node].startswith(JOINED):
                return catalogue
            return with_join_tokens(catalogue, {**catalogue.join_tokens, node: joined})

        if self.control.leads:
            self.control.change(
                edit, "the join token", lambda now: now.join_tokens.get(node) == joined, lambda _: None
            )
