"""The RDB serialization of Redis and Valkey, for DUMP, RESTORE, import and export.

`reading` decodes the value encodings of Redis 2.8 to 8 and Valkey 7 to 9, and `writing` produces one encoding
per type and flavor. `listpack` handles the packed containers, and `files` iterates over an RDB file.
"""
