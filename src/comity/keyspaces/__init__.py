"""Keyspace definitions, their guarantees, and the catalogue in which the metadata group stores them."""
