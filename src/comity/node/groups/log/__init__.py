"""Replicas of log-replicated groups.

Start with `replica.py`, which joins a core, a state machine and the paths in `writes.py` and `reads.py`.

    The replica                   replica, byzantine, signed_requests
    Writes at the client's node   writes, batching, linger, waves
    Writes at the leader          proposer, gathering, forward_filter
    Replies that the log keeps    ticket_records, pop_tickets
    Replicating and applying      shard_steps, read_ahead, background_indexing, tracing
    Reads                         reads, confirmations, nearest_quorums, timed_reads
    Slow and long reads           cold_reads, read_slices, long_reads
    Catching up                   catch_up, old_entries, segment_scan
    Eviction                      eviction, victims
    Expiry during a script        clock_stop
"""
