"""Continuous backup, point-in-time recovery, and salvage after a loss of quorum.

    nodes -> capture -> spool -> archive -> replay -> image -> bootstrap: a new cluster
                      data directories -> salvage -^       `-> restore_online: a keyspace in a live cluster

`service` is the backup process. `format` defines the segments ("packs") that it writes, and `targets` the
places that store them. `idle` skips the recovery points of an idle cluster, and `housekeeping` compacts and
expires segments. The node's side of the protocol is in `comity.node.commands.backup.handlers`.
`watch` notices lost objects, and `inventory` lists what a target can restore.
`suspect_snapshots` replaces the snapshots that may have copied a diverged replica.
`request_policy` repeats requests to a bucket. `runtime` has the clocks, threads and files, so that the
simulator can run the whole process.
`comity.ops.export` uses a single recovery point to write an RDB file.
"""
