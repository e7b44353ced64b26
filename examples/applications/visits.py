"""The job that the queue examples run: it counts a visit to a page."""

import os

import redis

URL = os.environ.get("REDIS_URL", "redis://127.0.0.1:7001/0")
"""Any node works, because every node accepts every command."""


def count_visit(page: int) -> int:
    """Increment the page's visit counter, and return the page number."""
    with redis.Redis.from_url(URL) as client:
        client.incr(f"visits:{page}")
    return page
