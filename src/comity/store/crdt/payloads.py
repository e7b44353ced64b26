"""The payload of a gossip operation: one client's commands on one key, and its RESP version.

Only the resulting deltas are replicated. A payload stays on the receiving node, so it is never encoded.
"""

from __future__ import annotations

from collections.abc import Sequence

Payload = tuple[int, Sequence[list[bytes]]]
"""(RESP version of the replies, commands on one key)."""


def payload_of(protocol: int, commands: Sequence[list[bytes]]) -> Payload:
    """Return the payload for commands on one key, with replies in RESP version `protocol`."""
    return protocol, commands
