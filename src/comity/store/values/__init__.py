"""Collection values (hashes, lists, sets, sorted sets, streams), stored as B-trees.

`tree` is the counted B-tree, whose root is stored in the key's record. `balance` splits and merges its nodes,
and `rows` stores and caches those below the root. `value` combines one or more trees into the value of a key.
`store/types` gives the elements their meaning.
"""
