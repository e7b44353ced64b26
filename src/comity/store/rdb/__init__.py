"""Redis's RDB serialization, for DUMP, RESTORE and importing data from Redis.

`reading` decodes the value encodings of Redis 5 to 7, and `writing` produces one encoding per type.
`listpack` handles the packed containers, and `files` iterates over an RDB file.
"""
