"""An application that writes to the cluster on test hosts, and remembers what was acknowledged.

with Load(hosts, password, ca) as load:
    with load.measuring() as pause:
        hosts.run("comity deploy upgrade ...")
    assert pause.longest_s < 10 and not load.lost()
"""

import itertools
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import redis
from tests.support.hosts import COMMAND_TIMEOUT_S, Hosts
from tests.support.waiting import until

import comity
from comity.ops.stopwatch import Stopwatch

WRITE_INTERVAL_S = 0.1


@dataclass
class Pause:
    longest_s: float = 0.0


class Load:
    """One client that knows every host, and sets a new key ten times a second."""

    def __init__(self, hosts: Hosts, password: str, ca: Path, user: str = "admin") -> None:
        addresses = ",".join(f"10.0.0.{host}:6379" for host in hosts.numbers)
        self._url, self._ca = f"rediss://{user}:{password}@{addresses}", str(ca)
        self._threads = ThreadPoolExecutor(2, initializer=hosts.enter_network)
        self._stopping = threading.Event()
        self._watch = Stopwatch()
        self.acknowledged: list[tuple[str, float]] = []
        """Each key, with the stopwatch's time at its acknowledgement."""

    def __enter__(self) -> Load:
        self._writing = self._threads.submit(self._write)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._writing.result()

    def _connect(self) -> comity.Client:
        return comity.Client.from_url(self._url, ssl_ca_certs=self._ca)

    def _write(self) -> None:
        prefix = f"orders:{os.urandom(4).hex()}"
        with self._connect() as client:
            for number in itertools.count():
                with suppress(redis.RedisError):
                    client.set(key := f"{prefix}:{number}", key)
                    self.acknowledged.append((key, self._watch.elapsed_s()))
                if self._stopping.wait(WRITE_INTERVAL_S):
                    return

    def wait_for_a_write(self) -> None:
        count = len(self.acknowledged)
        until("a write", lambda: len(self.acknowledged) > count or self._writing.done(), COMMAND_TIMEOUT_S)
        assert not self._writing.done(), self._writing.exception()

    @contextmanager
    def measuring(self) -> Iterator[Pause]:
        """Measure the longest time without an acknowledgement while the block runs."""
        self.wait_for_a_write()
        pause, first = Pause(), len(self.acknowledged) - 1
        yield pause
        self.wait_for_a_write()
        times = [at for _, at in self.acknowledged[first:]]
        pause.longest_s = max(later - earlier for earlier, later in itertools.pairwise(times))

    def lost(self) -> list[str]:
        """Return the acknowledged keys that the cluster lacks. This also works after the load has ended."""
        keys = [key for key, _ in self.acknowledged]

        def read() -> list[bytes | None]:
            with self._connect() as client:
                return client.mget(keys)

        values = until(
            "a read",
            lambda: self._threads.submit(read).result(),
            COMMAND_TIMEOUT_S,
            retry_on=redis.RedisError,
        )
        return [key for key, value in zip(keys, values, strict=True) if value != key.encode()]
