"""Exports a cluster's data as an RDB file.

    nodes -> `snapshot`: one recovery point, in temporary storage -> `rdb_file` -> a file or a socket

`to_file` is the procedure of `comity export`, and `node_process` that of SYNC, SAVE and BGSAVE.
"""
