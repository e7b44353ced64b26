"""Collection values (hashes, lists, sets, sorted sets, streams), stored as B-trees.

`tree` is the counted B-tree, whose root is stored in the key's record. `rows` stores and caches the other
nodes. `value` combines one or more trees into the value of a key. `store/types` gives the elements their
meaning.
"""
