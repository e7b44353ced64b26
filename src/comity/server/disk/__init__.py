"""A node's data directory, and the files of its write-ahead log (WAL).

Start with `datadir.py`, which lists what the directory contains.

    Identity and lock   datadir
    Old data            stored_cluster reads the members without writing
    Appending           wal_files writes the segments, on the loop or on a thread as sync_policy decides
                        wal_mark records the last durable frame
    Kept segments       segment_store
    A full disk         headroom sees it coming, and ballast releases reserved space
    Damage              stored_files reads for the scrub, and repair_files has the files of a repair
                        start_files restores the small files that the next start needs
                        uncached_reads bypasses the page cache
"""
