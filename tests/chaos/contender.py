"""Threads that compete for one lease. The holder increments a fenced counter and an unfenced one.

Usage: `python contender.py URL THREADS LEASE_S`. When stdin closes, the program prints how often it wrote
each counter and how many attempts had an unknown outcome.
"""

import json
import sys
import threading
import time
from collections import Counter

import redis

import comity
from comity.client.leases import Lease, NotHeldError, read, write

GUARDED, PLAIN = "guarded", "plain"
WORK_S = 0.02


def main(url: str, threads: str, lease_s: str) -> None:
    """Contend until standard input ends."""
    client = comity.Client.from_url(url, call_s=20.0)
    ended = threading.Event()
    done: Counter[str] = Counter()

    def contend() -> None:
        lease = Lease(client, "turn", lease_s=float(lease_s))
        while not ended.is_set():
            if not lease.acquire(timeout_s=1.0):
                continue
            number = lease.number
            try:
                guarded = int(read(client, GUARDED, number) or 0)
                plain = int(client.get(PLAIN) or 0)
                time.sleep(WORK_S)  # A process paused here resumes after others have held the lease.
                written = write(client, GUARDED, str(guarded + 1), number)
                done[GUARDED if written else "refused"] += 1
                client.set(PLAIN, plain + 1)
                done[PLAIN] += 1
                lease.release()
            except NotHeldError:
                continue
            except redis.ConnectionError:
                done["unknown"] += 1
                lease = Lease(client, "turn", lease_s=float(lease_s))

    contenders = [threading.Thread(target=contend) for _ in range(int(threads))]
    for each in contenders:
        each.start()
    sys.stdin.read()
    ended.set()
    for each in contenders:
        each.join()
    sys.stdout.write(json.dumps(done))


if __name__ == "__main__":
    main(*sys.argv[1:])
