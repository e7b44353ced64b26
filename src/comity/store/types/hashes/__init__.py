"""Hashes, whose fields may each have a TTL."""
