"""Copies keys from a running server (`live_source`) or a file (`file_source`) into a cluster (`target`)."""
