"""Client IDs that are unique in the cluster, without coordination.

An ID has 53 bits, so it is exact as a double. The high bits identify the node, and the low bits count its
connections. Each start of a node begins at another offset, so that an ID from before a recent restart does
not name a new client. The offsets wrap around after 64 starts.
"""

NODE_BITS = 20
COUNTER_BITS = 33
IDS_PER_START = 1 << 27
"""The distance between the first IDs of consecutive starts. A start that needs more simply counts on."""


def client_id(node: int, start_count: int, number: int) -> int:
    """Return the client ID of a node's connection `number`. The first start of node 1 counts from 1."""
    counter = ((start_count - 1) * IDS_PER_START + number - 1) % ((1 << COUNTER_BITS) - 1) + 1
    return _node_prefix(node) << COUNTER_BITS | counter


def is_issued_by(node: int, identifier: int) -> bool:
    """Return whether a client ID is in the range of a node."""
    return identifier >> COUNTER_BITS == _node_prefix(node)


def _node_prefix(node: int) -> int:
    return (node - 1) % (1 << NODE_BITS)
