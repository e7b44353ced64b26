"""Why a member is out of touch with the others, as far as the evidence goes."""

from __future__ import annotations

import msgspec

from comity.formats import phrases

AWAY = "away"
"""Nothing is heard from the node. It may be down, frozen or cut off."""
UNLINKED = "unlinked"
"""The node is known to run, but a peer connection cannot be made."""
LOST_DATA = "lost-data"
"""The node has come back without its data."""
CAUSES = (AWAY, UNLINKED, LOST_DATA)


class Absence(msgspec.Struct, frozen=True):
    """One of `CAUSES`, and a phrase that describes the node's case."""

    cause: str = AWAY
    text: str = "unreachable"


WITHOUT_DATA = Absence(LOST_DATA, "has lost its data: it runs on an empty or outdated data directory")


def names_lost_state(text: str, node: int) -> bool:
    """Return whether a text includes the rejection of a node for an empty or outdated data directory."""
    return any(f"node {node} {words}" in text for words in (phrases.LOST_STATE, phrases.OLD_COPY))


def is_shut_out(health: str, node: int) -> bool:
    """Return whether a node's health says that the members refuse it. It then knows nothing about them."""
    return names_lost_state(health, node) or health.startswith(phrases.NOT_A_MEMBER)
