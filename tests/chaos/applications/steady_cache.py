"""A steady flow of writes to Django's cache, which is used like `steady_celery.py`.

A job writes three keys and a counter. It needs no worker.
"""

import json
import sys

from django.conf import settings
from django.core.cache import cache
from steady_flow import URL, record, recorded, send_jobs

settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}}
)


def entries(job):
    return {f"{name}:{job}": [name, job] for name in ("page", "header", "footer")}


def write(job):
    (key, value), *others = entries(job).items()
    cache.set(key, value, timeout=3600)
    assert cache.set_many(dict(others), timeout=3600) == []
    cache.add("writes", 0, timeout=None)
    record("django.counts", cache.incr("writes"))
    record("django.ran", job)


def produce(library):
    send_jobs(library, write)


def check():
    """Print what has become of the acknowledged writes, and what `clear` leaves of them."""
    written = {key: value for job in recorded("django.sent") for key, value in entries(job).items()}
    stored, counts = cache.get_many(written), [int(count) for count in recorded("django.counts")]
    found = {
        "lost": [key for key, value in written.items() if stored.get(key) != value],
        "counter_never_fell": counts == sorted(set(counts)) and cache.get("writes") >= counts[-1],
    }
    cache.clear()
    json.dump({**found, "left": cache.get_many([*written, "writes"])}, sys.stdout)
