"""One group's keys in memory: the context that commands run in, and its caches, indexes and locks."""
