"""A Django project with Celery in database 0 and its cache in database 1.

Usage, with REDIS_URL set: python django_celery.py enqueue COUNT, or collect GROUP once two workers run.
"""

import json
import os
import sys
import time

import django
from celery import Celery, group
from django.conf import settings
from django.core.cache import cache

URL = os.environ["REDIS_URL"]

settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{URL}/1"}},
    CELERY_BROKER_URL=f"{URL}/0",
    CELERY_RESULT_BACKEND=f"{URL}/0",
)
django.setup()
app = Celery("django_celery")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="count_visit")
def count_visit(page):
    cache.incr("visits")
    return page


def enqueue(count):
    """Queue the tasks, and then clear a large cache, which must leave them queued."""
    results = group(count_visit.s(page) for page in range(count)).delay()
    results.save()
    cache.set_many({f"page:{page}": page for page in range(12_000)})
    cached = cache.get("page:11999")
    cache.clear()
    cache.set("visits", 0)
    return {"group": results.id, "cached": [cached, cache.get("page:11999")]}


def collect(group_id):
    pages = app.GroupResult.restore(group_id).get()
    while len(app.control.ping()) < 2:
        time.sleep(0.2)
    return {"pages": pages, "visits": cache.get("visits")}


if __name__ == "__main__":
    json.dump(enqueue(int(sys.argv[2])) if sys.argv[1] == "enqueue" else collect(sys.argv[2]), sys.stdout)
