"""The store of leaderless keyspaces, which run commands on one key at a time and have no log."""
