"""Loads many keys at one log position, without a command for each.

Migrations and imports move millions of keys, and a command for each costs more than storing it. The log
replicates, encrypts and backs up a block like any other write. The target checks the structure of every
record before it stores any. A loaded key still counts as unflushed data, so a migration waits while its
node's flushes are behind.

Ingesting RocksDB files would stop the event loop, because the Python binding holds the GIL while it syncs
them. The files would also need their own replication and backup, and each node has its own encryption keys.
"""
