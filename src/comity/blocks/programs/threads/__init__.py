"""The real threads of a run, of which one runs at a time."""
