"""CRDT values behind the Redis commands: `CrdtSemantics` is what the gossip protocol is given as
its semantics.
"""

from comity.store.crdt.commands import meaning, refusal
from comity.store.crdt.payloads import Payload, payload_of
from comity.store.crdt.semantics import CrdtSemantics

__all__ = ["CrdtSemantics", "Payload", "meaning", "payload_of", "refusal"]
