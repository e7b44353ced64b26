"""Restores a node's damaged or differing data from its peers.

A repair replaces only applied state. The WAL stays, and with it every vote and acknowledged entry. The
replica does not run meanwhile, so to its protocol a repair is a crash, after which the state machine is ahead
of the log's start. Recovery handles that case already.

- `coordinator.py` decides when to repair, and takes turns with the other nodes.
- `restorer.py` executes a `RepairOrder`, one group at a time.
- `groups.py` lists the node's groups, and checks a snapshot against a group's WAL records.
- `download.py` fetches a snapshot from another node.
- `donor.py` supplies snapshots to other nodes.
- `hooks.py` is what a repair needs from the I/O driver.

Leaderless and Byzantine data is carried over if it is readable, and otherwise needs a rebuild: leaderless
replicas keep their promises in the engine, and Byzantine replicas cannot trust one peer.

The node restarts with `exec`, because one leftover iterator would keep RocksDB open. Swapping the state under
a running replica would need hooks in every protocol and reader.
"""
