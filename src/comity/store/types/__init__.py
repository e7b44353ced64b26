"""The Redis data types: a package for each, which `registry` lists, and helpers that they share."""
