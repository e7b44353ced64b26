"""Search indexes over hashes and JSON documents: their definitions, queries and replicated trees."""
