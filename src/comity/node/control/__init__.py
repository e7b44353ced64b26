"""The control plane: the metadata group decides which keyspaces exist and where their replicas are.

- `metadata_group.py` holds the catalogue (the cluster's metadata) and proposes changes to it.
- `reconciler.py` runs on every node. It makes the node match the catalogue and reports to the leader.
- `controller.py` runs on the metadata leader. It detects failures, issues views (numbered replica sets), and
  drives migrations and rebalancing.
- `reconfiguration.py` makes groups that manage their own membership follow their views.

All modules, by subject:

    The catalogue          metadata_group, stored_catalogue, reconciler, confirmations, write_drain
    Failures and views     controller, heartbeats, broken_links, disk_stalls, reconfiguration, leader_moves
    Admitting members      formation, cluster_key, join_tokens, gateway_roles
    Lost and old disks     identities, incarnations, old_copies, acceptance
    Creating keyspaces     static_keyspaces, database_creation, namesakes
    Moving keys            migration/, rebalancer, split_merge, split_points
    SWAPDB                 swap_coordinator, session_copy
    Settings of groups     logged_settings, feed_activation, memory_limits, unsupported_settings
    Search indexes         index_activation, index_expiry, stemming
    Users                  acl_lease, outdated_users
    Format versions        cluster_version, auto_finalize, shared_format, raising, store_survey
    Discovery by clients   topology, cluster_slots, library_changes, sentinel_ports, sentinel_probes
    Time                   clock

The catalogue is an immutable value. Functions in `comity.keyspaces` change it, one log entry at a time. No
node serves a key under a definition that is not active. Failure detectors can be wrong, so safety never
depends on them.
"""
