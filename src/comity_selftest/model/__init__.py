"""A model of one Redis server, and the check that concurrent clients cannot tell the cluster from it."""
