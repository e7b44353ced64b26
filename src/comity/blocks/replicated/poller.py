"""Polls the logs of all idle copies of one store in one pipeline, so that their threads can sleep.

It only saves work. Whenever it cannot confirm that a log is unchanged, it wakes the copy, which then asks for
itself. A blocking XREAD was rejected: it needs another ACL permission, and a connection for each shard.
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

from comity.blocks.replicated.protocol.copy import MAX_POLL_S, WAITING_POLL_S, Copy
from comity.blocks.replicated.protocol.stream import LINEARIZABLE, Rest
from comity.formats.calls import Command

MAX_POLLS_PER_S = 400
"""Logs with waiters are polled less often if they are so many that they would exceed this."""


class Pipeline(Protocol):
    """The poller's own link to the store."""

    def execute_many(self, commands: Sequence[Command]) -> list[Any]:
        """Return the replies, among which may be errors."""

    def disconnect(self) -> None:
        """Give up the connection until the next command."""


class _Sleeper(NamedTuple):
    copy: Copy
    rest: Rest
    wake: threading.Event


class Poller:
    """It has a thread while any copy sleeps. Thread-safe."""

    def __init__(self, link: Pipeline) -> None:
        self._link = link
        self._sleepers: dict[Copy, _Sleeper] = {}
        self._changed = threading.Condition()
        self._full_polls = 0
        self._is_running = False
        self._request: threading.Thread | None = None

    def sleep(self, copy: Copy, rest: Rest, wake: threading.Event) -> None:
        """Block until `wake` is set, the log may have changed, or the rest is over."""
        with self._changed:
            self._sleepers[copy] = _Sleeper(copy, rest, wake)
            self._is_running = is_polled = self._is_running or _start_thread(self._run) is not None
            if copy.waiters:
                self._changed.notify()
        wake.wait(rest.seconds if is_polled else WAITING_POLL_S)
        with self._changed:
            del self._sleepers[copy]

    def _run(self) -> None:
        polled_s = all_polled_s = time.monotonic()
        while True:
            with self._changed:
                if not (self._sleepers or self._is_busy):
                    self._is_running = False
                    self._link.disconnect()
                    return
                due = [each for each in self._sleepers.values() if each.copy.waiters]
                interval_s = max(WAITING_POLL_S, len(due) / MAX_POLLS_PER_S) if due else MAX_POLL_S
                now_s, due_s = time.monotonic(), min(polled_s + interval_s, all_polled_s + MAX_POLL_S)
                if now_s < due_s:
                    self._changed.wait(due_s - now_s)
                    continue
                if now_s >= all_polled_s + MAX_POLL_S:
                    due, all_polled_s = list(self._sleepers.values()), now_s
                    self._full_polls += 1
            polled_s = now_s
            if due:
                self._start_poll(due)

    @property
    def _is_busy(self) -> bool:
        return self._request is not None and self._request.is_alive()

    def _start_poll(self, sleepers: list[_Sleeper]) -> None:
        """Poll on another thread, because a shard without a quorum holds up the whole pipeline."""
        if not self._is_busy and (request := _start_thread(lambda: self._poll(sleepers))):
            self._request = request
        else:
            for each in sleepers:
                each.wake.set()

    def _poll(self, sleepers: list[_Sleeper]) -> None:
        """Ask at the connection's own level, because commands under COMITY.AT cost ten times as much.

        At a weak level, a node that is cut off would keep answering. So the logs take turns at being read
        linearizably, and no reply counts if that read fails.
        """
        sent_s, replies = time.monotonic(), [None] * len(sleepers)
        commands, turn = [each.rest.command for each in sleepers], self._full_polls % len(sleepers)
        commands[turn] = (*LINEARIZABLE, *commands[turn])
        with suppress(Exception):  # Each copy meets the error itself.
            received = self._link.execute_many(commands)
            if not isinstance(received[turn], Exception):
                replies = received
        for (copy, rest, wake), reply in zip(sleepers, replies, strict=True):
            if reply == rest.reply and copy.stopped is None:
                copy.confirm_current(sent_s)
            else:
                wake.set()


_POLLERS: WeakValueDictionary[tuple[int, int], Poller] = WeakValueDictionary()


def poller_of(store: object, link: Pipeline) -> Poller:
    """Return this process's poller for a store. A new one uses `link`, which must keep the store alive."""
    return _POLLERS.setdefault((os.getpid(), id(store)), Poller(link))


def _start_thread(work: Callable[[], None]) -> threading.Thread | None:
    thread = threading.Thread(target=work, name="comity-poller", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # The interpreter is exiting.
        return None
    return thread
