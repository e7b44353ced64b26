"""The scrub: reads all stored data in the background, so that damage is found before a client needs it.

`files` verifies the checksums of this node's files. `comparison` has the replicas of a log-replicated group
compute `digests` at one log index, and compares them. `scrubber` decides when, and `pacer` how fast.
`divergences` remembers the differences for the backup.

Checksums miss a value that was stored wrongly, so replicas also compare digests, which ignore encodings and
tree shapes. A digest that is updated incrementally would slow every write, and describe memory instead of the
disk. The files are verified directly, because RocksDB's scans skip blocks. A marker during a flush pauses
applying for about a second at most, and a restart abandons a digest.
"""
