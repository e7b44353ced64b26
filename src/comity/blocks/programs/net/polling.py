"""`select.select`, `select.poll` and `selectors` for simulated sockets, in virtual time.

A real descriptor, such as a pipe that wakes a server, is polled for real but without waiting. Only a
coroutine that watches nothing else, in a program without threads, waits for it in real time.
"""

import errno
import select
import selectors
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.net.descriptors import STALE_NUMBER, Descriptors
from comity.blocks.programs.net.endpoints import os_error

_UNASKED = select.POLLERR | select.POLLHUP | select.POLLNVAL
_DEFAULT_MASK = select.POLLIN | select.POLLPRI | select.POLLOUT
_ENDED = select.POLLIN | select.POLLOUT | select.POLLHUP


def number_of(file: Any) -> int:
    """Return the descriptor of a file or socket, which may be given as that number."""
    if not (isinstance(file, int) or hasattr(file, "fileno")):
        raise TypeError("argument must be an int, or have a fileno() method.")
    if (number := file if isinstance(file, int) else int(file.fileno())) < 0:
        raise ValueError(f"file descriptor cannot be a negative integer ({number})")
    return number


class Poll:
    """What `select.poll` returns."""

    def __init__(self, table: Descriptors, real: select.poll) -> None:
        self._table, self._real = table, real
        self._masks: dict[int, int] = {}

    def register(self, fd: Any, eventmask: int = select.POLLIN | select.POLLPRI | select.POLLOUT, /) -> None:
        """Watch a file for the events of the mask."""
        self._masks[number := number_of(fd)] = eventmask
        if number < STALE_NUMBER:
            self._real.register(number, eventmask)

    def modify(self, fd: Any, eventmask: int, /) -> None:
        """Change the mask of a file that is watched."""
        if number_of(fd) not in self._masks:
            raise os_error(errno.ENOENT)
        self.register(fd, eventmask)

    def unregister(self, fd: Any, /) -> None:
        """Stop watching a file."""
        del self._masks[number := number_of(fd)]
        if number < STALE_NUMBER:
            self._real.unregister(number)

    def _state(self, number: int) -> int:
        if number == STALE_NUMBER:
            return _ENDED
        descriptor = self._table.by_number.get(number)
        return descriptor.events() if descriptor is not None and descriptor.users else select.POLLNVAL

    def events(self) -> list[tuple[int, int]]:
        """Return the files that are ready, with their events."""
        events = self._real.poll(0) if min(self._masks, default=STALE_NUMBER) < STALE_NUMBER else []
        for number, mask in self._masks.items():
            if number >= STALE_NUMBER and (found := self._state(number) & (mask | _UNASKED)):
                events.append((number, found))
        return events

    def poll(self, timeout: float | None = None, /) -> list[tuple[int, int]]:
        """Wait for events, for `timeout` milliseconds."""
        timeout_s = None if timeout is None or timeout < 0 else timeout / 1000
        return self.events() if self.wait(lambda: bool(self.events()), timeout_s) else []

    def wait(self, is_ready: Callable[[], bool], timeout_s: float | None) -> bool:
        """Block until `is_ready()`, and return False if the timeout comes first."""
        threads = self._table.loop.threads
        if not threads.strands and max(self._masks, default=STALE_NUMBER) < STALE_NUMBER:
            return bool(self._real.poll(None if timeout_s is None else timeout_s * 1000))
        return threads.wait(is_ready, timeout_s)


def _select(lists: Iterable[Iterable[Any]], timeout_s: float | None) -> tuple[list[Any], ...]:
    if timeout_s is not None and timeout_s < 0:
        raise ValueError("timeout must be non-negative")
    numbered = [[(file, number_of(file)) for file in files] for files in lists]
    masks: dict[int, int] = {}
    for files, event in zip(numbered, (select.POLLIN, select.POLLOUT, select.POLLPRI), strict=True):
        for _, number in files:
            masks[number] = masks.get(number, 0) | event
    poll: Any = select.poll()
    for number, mask in masks.items():
        poll.register(number, mask)

    def ready() -> tuple[list[Any], ...]:
        found = dict(poll.events())
        wanted = select.POLLIN | _UNASKED, select.POLLOUT | select.POLLERR | select.POLLNVAL, select.POLLPRI
        return tuple(
            [file for file, number in files if found.get(number, 0) & events]
            for files, events in zip(numbered, wanted, strict=True)
        )

    if any(events & select.POLLNVAL for _, events in poll.events()):
        raise os_error(errno.EBADF)
    poll.wait(lambda: any(ready()), timeout_s)
    return ready()


def _replace_epoll(substitutes: Substitutes, table: Descriptors) -> None:
    """Put a `Poll` behind each `select.epoll`. Their events have the same numbers."""
    polls: dict[object, Any] = defaultdict(select.poll)

    def register(_: object, epoll: object, fd: Any, eventmask: int = _DEFAULT_MASK) -> None:
        if eventmask & (select.EPOLLET | select.EPOLLONESHOT):
            table.loop.refuse("select.epoll with EPOLLET or EPOLLONESHOT", "use `selectors`")
        polls[epoll].register(fd, eventmask)

    def unregister(_: object, epoll: object, fd: Any) -> None:
        try:
            polls[epoll].unregister(fd)
        except KeyError:
            raise os_error(errno.ENOENT) from None

    def poll(_: object, epoll: object, timeout: float | None = None, maxevents: int = -1) -> Any:
        def ready() -> list[tuple[int, int]]:  # Unlike poll, epoll forgets a closed file.
            return [each for each in polls[epoll].events() if not each[1] & select.POLLNVAL]

        watched = polls[epoll]
        watched.wait(lambda: bool(ready()), None if timeout is None or timeout < 0 else timeout)
        return ready()[: None if maxevents < 0 else maxevents]

    for name, substitute in (
        ("register", register),
        ("modify", register),
        ("unregister", unregister),
        ("poll", poll),
    ):
        substitutes.replace(select.epoll, name, substitute)
    substitutes.callback(polls.clear)


def replace_polling(substitutes: Substitutes, table: Descriptors) -> None:
    """Replace `select` and `poll`, and make the selectors of epoll and kqueue use `poll`."""

    def choose(_: object, readers: Any, writers: Any, urgent: Any, timeout: float | None = None) -> Any:
        return _select((readers, writers, urgent), timeout)

    def become_poll_selector(_: Callable[..., None], selector: Any) -> None:
        selector.__class__ = selectors.PollSelector
        selectors.PollSelector.__init__(selector)

    if hasattr(select, "epoll"):
        _replace_epoll(substitutes, table)
    substitutes.replace(select, "select", choose)
    substitutes.replace(select, "poll", lambda real: Poll(table, real()))
    for name in ("EpollSelector", "KqueueSelector"):
        if hasattr(selectors, name):
            substitutes.replace_inherited(getattr(selectors, name), "__init__", become_poll_selector)
