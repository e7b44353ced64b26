"""Loads many keys at one log position, without a command for each."""
