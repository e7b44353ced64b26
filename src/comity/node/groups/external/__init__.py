"""Keyspaces that other engines hold: what the shell is asked to do for them, and what nodes do beside."""
