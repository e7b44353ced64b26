"""Lets a tool create a copy of a keyspace, even soon after one with the same name was dropped."""

import time
from collections.abc import Callable

from comity.formats import phrases
from comity.formats.keyspace_names import key_prefix
from comity.keyspaces import spared
from comity.ops.errors import CommandError

KEYSPACE_TIMEOUT_S = 60.0
"""How long a tool waits for a keyspace that is being dropped or created."""
RETRY_S = 0.1
_CANNOT_RESERVE = spared.NEEDS_UPGRADE, phrases.UNKNOWN_MARK
"""The refusals of a cluster of format 17, from a node of this release and of the last."""


def create_keyspace(
    send: Callable[..., object], name: str, *definition: str, mark: str = spared.NONE
) -> None:
    """Send KEYSPACE CREATE, and repeat it while the shards of a dropped keyspace are in its way.

    `send` takes the words of a command. Like this function, it raises `CommandError` for an error reply.
    The keyspace gets the `mark` of the one that it copies.
    """
    marking = (phrases.SPARED_FROM, mark) if mark != spared.NONE and key_prefix(name) else ()
    deadline_s = time.monotonic() + KEYSPACE_TIMEOUT_S
    while True:
        try:
            send("KEYSPACE", "CREATE", name, *definition, *marking)
        except CommandError as error:
            if mark == spared.RESERVED and any(each in str(error) for each in _CANNOT_RESERVE):
                return create_keyspace(send, name, *definition, mark=spared.ALL)  # Its upgrade reserves it.
            if phrases.STILL_BEING_REMOVED not in str(error) or time.monotonic() > deadline_s:
                raise
            time.sleep(RETRY_S)
        else:
            return None
