"""Check that a dict behind a lock is linearizable, and that adding a stale cache breaks that.

Run: python examples/locked_dict.py
"""

import random
import sys
import threading

from comity.checkers import Method, Recording

KEYS = ("x", "y", "z")
METHODS = {"get": Method("read"), "set": Method("write", 0, 1)}


class LockedDict:
    """A dict protected by a lock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: dict[str, int] = {}

    def get(self, key: str) -> int | None:
        with self._lock:
            return self._values.get(key)

    def set(self, key: str, value: int) -> None:
        with self._lock:
            self._values[key] = value


class Cached:
    """A per-thread cache in front of a store. It refreshes a key only on every third read."""

    def __init__(self, store: LockedDict) -> None:
        self._store = store
        self._local = threading.local()

    def get(self, key: str) -> int | None:
        seen = self._local.__dict__
        count, value = seen.get(key, (0, None))
        if count % 3 == 0:
            value = self._store.get(key)
        seen[key] = (count + 1, value)
        return value

    def set(self, key: str, value: int) -> None:
        self._store.set(key, value)


def work(h: Recording, store: LockedDict | Cached, threads: int = 4, operations: int = 200) -> None:
    """Run threads that read a few keys and write unique values to them."""
    client = h.wrap(store, METHODS)

    def run(thread: int) -> None:
        rng = random.Random(thread)
        for number in range(operations):
            key = rng.choice(KEYS)
            if rng.random() < 0.4:
                client.set(key, thread * 1_000_000 + number)
            else:
                client.get(key)

    workers = [threading.Thread(target=run, args=(number,)) for number in range(threads)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()


def main() -> int:
    """Return 0 if the locked dict passes and the cache is caught."""
    with Recording() as sound:
        work(sound, LockedDict())
    sound.assert_holds("register", "linearizable")
    print(f"a dict behind a lock: {len(sound.history)} operations, linearizable")
    with Recording() as broken:
        work(broken, Cached(LockedDict()))
    analysis = broken.analyse("register")
    print(f"a stale cache: strongest model satisfied: {', '.join(analysis.strongest) or 'none'}")
    print(f"  {analysis.explanation}")
    return 0 if analysis.exit_status == 1 else 1


if __name__ == "__main__":
    sys.exit(main())
