"""The procedures behind `comity backup`, `comity restore` and `comity recover`."""
