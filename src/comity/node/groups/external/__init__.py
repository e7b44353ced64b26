"""Keyspaces that are stored in an external backend such as etcd or PostgreSQL."""
