"""Dramatiq. Workers: `dramatiq dramatiq_jobs`."""

import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from visits import URL, count_visit

dramatiq.set_broker(RedisBroker(url=URL))


@dramatiq.actor
def later(page: int) -> None:
    """Run the job and discard its result."""
    count_visit(page)


if __name__ == "__main__":
    for number in range(int(sys.argv[1]) if len(sys.argv) > 1 else 1000):
        later.send(number)
