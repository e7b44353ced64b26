"""rq. Enqueue 1,000 jobs with `python rq_jobs.py`. Workers: `rq worker -u redis://127.0.0.1:7001`."""

import sys

import redis
from rq import Queue
from visits import URL, count_visit

if __name__ == "__main__":
    queue = Queue(connection=redis.Redis.from_url(URL))
    for page in range(int(sys.argv[1]) if len(sys.argv) > 1 else 1000):
        queue.enqueue(count_visit, page)
