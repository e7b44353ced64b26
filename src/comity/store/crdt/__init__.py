"""CRDT implementations of the Redis commands. The gossip protocol uses them through `semantics`."""
