"""Copies keys from a running Redis server (`live_source`) or an RDB file (`rdb_source`) into a cluster."""
