"""Oracles that check each rule of Raft and of the WAL at the step that decides it, in strict cases.

A broken rule then fails the run at once, without the crash or partition that would turn it into lost data.
The oracles only observe, and restate each rule instead of calling the code that follows it.

- `stored_log` reads from a disk's bytes what a replica has made durable.
- `disks` checks a node's WAL writes, deletions and restarts, and its votes and acknowledgements.
- `history` holds what a group's replicas have promised and decided.
- `replicas` checks votes, elections, commits, memberships and snapshots against that history.
- `reads` checks that linearizable reads see all that was committed before them.
"""
