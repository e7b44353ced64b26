"""Starter files that `comity new exercise` writes."""
