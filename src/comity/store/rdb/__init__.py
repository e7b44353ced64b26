"""The RDB serialization of Redis and Valkey, for DUMP, RESTORE, import and export.

This package has the framing: lengths, strings, packed containers, payloads and files. The encodings of a
type's values are in its own `transfer` module, under `store/types`.
"""
