"""COMITY.CHANGES, which reads the change feed of a keyspace from all its shards.

`comity.store.feed` records the events, and `comity.keyspaces.feeds` says which groups have them.
"""
