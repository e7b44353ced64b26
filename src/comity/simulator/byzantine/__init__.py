"""Byzantine nodes, and the charter and keys of a simulated Byzantine keyspace."""
