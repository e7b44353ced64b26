"""CRDT implementations of the Redis commands. The gossip protocol uses them through `CrdtSemantics`."""

from comity.store.crdt.commands import merge_rule, rejection
from comity.store.crdt.semantics import CrdtSemantics, Payload, payload_of

__all__ = ["CrdtSemantics", "Payload", "merge_rule", "payload_of", "rejection"]
