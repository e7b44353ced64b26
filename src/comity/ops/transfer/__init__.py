"""Writes keys in bulk to a running server or cluster, for imports, restores and standbys."""
