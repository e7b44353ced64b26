"""JSON documents, as in RedisJSON."""
