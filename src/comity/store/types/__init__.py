"""The Redis data types: the storage layout and the commands of each, and helpers that they share."""
