"""The payloads that nodes hand to the store: batches of commands, and orders to reclaim expired data."""
