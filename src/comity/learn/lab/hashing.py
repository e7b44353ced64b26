"""Compares how many keys move to another node under modulo and rendezvous hashing when a node is added."""

from collections.abc import Callable

from xxhash import xxh3_64_intdigest

from comity.protocols.quorum.placement import preference

KEYS = 10_000
RULES: dict[str, Callable[[bytes, int], int]] = {
    "remainder": lambda key, nodes: 1 + xxh3_64_intdigest(key) % nodes,
    "rendezvous": lambda key, nodes: preference(key, range(1, nodes + 1))[0],
}
"""The placement rules by name. Each maps a key and a number of nodes to a node ID."""


def count_moved_keys(rule: str, nodes: int) -> dict[str, str | int]:
    """Add one node to a cluster of `nodes` nodes, and count the keys that move."""
    place, keys = RULES[rule], (b"%d" % number for number in range(KEYS))
    targets = [now for key in keys if (now := place(key, nodes + 1)) != place(key, nodes)]
    needless = len(targets) - targets.count(nodes + 1)
    return {"rule": rule, "keys": KEYS, "moved": len(targets), "between_old_nodes": needless}
