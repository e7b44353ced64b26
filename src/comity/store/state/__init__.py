"""One group's keys in memory: the context that commands run in, and its caches, indexes and locks.

Start with `context.py`, through which a command reads and writes keys.

    What a command sees   context, view
    Caches                write_back_cache, key_filter
    Listing keys          created_keys, ordered_index, name_filter, probe_keys, scan_page
    Expiry                expiry, stored_expiries, lease_table
    Versions for WATCH    key_versions, deletions
    Cross-shard locks     txn_table, expired_locks
    Changed keys          change_feed, key_backlog
    Search indexes        index_definition, definition_decoder, index_set, shard_index, prefix_map,
                          vector_cache, search_snapshots
"""
