"""Collection values (hashes, lists, sets, sorted sets, streams), stored as B-trees.

`tree` is the counted B-tree, whose root is stored in the key's record. `balance` splits and merges its nodes,
and `rows` stores and caches those below the root. `value` combines one or more trees into the value of a key.
`store/types` gives the elements their meaning.

One structure keeps every type fast at a million elements, and reduces each range command to two ranks. Rows
are small, because a change rewrites a whole row, and contiguous, so one range deletion removes a value.
Members and fields are in hash order, which keeps SSCAN cursors valid, so only small hashes and sets record
the order of insertion. Sorted sets have a second tree by score, and streams one for pending entries.

A row per element would need separate counts for ranks, and merges of disk and memory for ranges. Two
encodings per type, as in Redis, would double the code. A sequence CRDT for lists needs identifiers that grow
with every push.
"""
