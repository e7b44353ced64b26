"""The control plane: the metadata group decides which keyspaces exist and where their replicas are.

- `metadata_group.py` holds the catalogue (the cluster's metadata) and proposes changes to it.
- `reconciler.py` runs on every node. It makes the node match the catalogue and reports to the leader.
- `controller.py` runs on the metadata leader. It detects failures, issues views (numbered replica sets), and
  drives migrations and rebalancing.
- `reconfiguration.py` makes groups that manage their own membership follow their views.

The catalogue is an immutable value. Functions in `comity.keyspaces` change it, one log entry at a time. No
node serves a key under a definition that is not active. Failure detectors can be wrong, so safety never
depends on them.
"""
