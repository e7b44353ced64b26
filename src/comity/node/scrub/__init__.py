"""The scrub: reads all stored data in the background, so that damage is found before a client needs it.

`files` verifies the checksums of this node's files. `comparison` has the replicas of a log-replicated group
compute `digests` at one log index, and compares them. `scrubber` decides when, and `pacer` how fast.
`divergences` remembers the differences for the backup.
"""
