"""Moves a group's state to the storage engine and to other replicas: flushes, snapshots, the meta record."""
