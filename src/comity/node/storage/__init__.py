"""A node's durable state, without I/O: this layer decides what to write, and the I/O driver writes it.

`wal.py` is the write-ahead log that all groups share. `health.py` tracks disk failures and rejects client
writes while they last. `kept_segments.py` has the finished segments that stay for readers that catch up.
`segment_cache.py` lets those readers share one pass over them. `format_1.py` marks the oldest log entries.

Two invariants hold. A message that promises durability is sent only after all earlier records are durable. A
segment leaves the WAL only when no group needs it.
"""
