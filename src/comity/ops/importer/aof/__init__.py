"""Replays an append-only file (AOF) in a temporary store, to find the data that it describes."""
