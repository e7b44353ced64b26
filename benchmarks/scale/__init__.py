"""How costs grow with the number of nodes, shards and keys, and with the load."""
