"""Why a member is out of touch with the others, as far as the evidence goes."""

import msgspec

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
