"""Byzantine nodes, and the simulation of Byzantine keyspaces."""
