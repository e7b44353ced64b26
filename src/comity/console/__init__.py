"""Aliases for the former name of `comity.cli`. `comity._aliases` provides `http` and `login`."""
