"""Online migration of keys between replication groups."""
