"""Group membership: a process's view of the members, and the division of keys among them.

One task reads the members, and another calls `on_change`. So a request that hangs cannot delay the news that
this member's lease is over, and a slow callback holds up neither the view nor the renewals.
"""

# ruff: noqa: SLF001 - a group drives the coroutines of its membership

import asyncio
import json
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar, NamedTuple, Protocol, Self

from comity.blocks import _json_values
from comity.blocks._arguments import AnyKey, key_bytes
from comity.blocks._node_ids import NodeId, checked_id
from comity.blocks.coordination.checks import LOG, check_callback, notify, time_limit_s
from comity.blocks.coordination.membership import Entry, Membership, SharedRuntime
from comity.blocks.partitioners import ConsistentHashPartitioner
from comity.client.errors import DEFINITE_FAILURES
from comity.client.runtimes import (
    STORE_ERRORS,
    AsyncStore,
    Runtime,
    Store,
    error_code,
    is_transient,
    runtime_for,
)
from comity.system.forks import HomeProcess

_READS = 10
"""How many times the members are read within one lease period."""
_MAX_READ_INTERVAL_S = 1.0
_MAX_DATA_BYTES = 64 << 10


@dataclass(frozen=True)
class GroupChange:
    """What has changed in a group since the last call of `on_change`.

    `members` maps every current member to its data. `joined`, `left` and `updated` are sorted names; a member
    that has restarted is in both `left` and `joined`. `is_member` tells whether this process is a member.
    """

    members: dict[str, Any]
    joined: tuple[str, ...]
    left: tuple[str, ...]
    updated: tuple[str, ...]
    is_member: bool


class _Partitioner(Protocol):
    def owner(self, key: Any, /) -> str: ...


class _View(NamedTuple):
    """The result of one read."""

    entries: dict[str, Entry]
    partitioner: _Partitioner | None
    is_ready: bool
    """Whether the read began after this process had joined, if it joins at all."""

    def owner(self, key: AnyKey) -> str | None:
        key_bytes(key)
        return None if self.partitioner is None else self.partitioner.owner(key)


_UNREAD = _View({}, None, is_ready=False)


class _Signal:
    """An event that recurs. Take `next`, then check the condition, and then wait."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._lock = runtime, threading.RLock()
        self.next = runtime.flag()

    def send(self) -> None:
        with self._lock:
            flag, self.next = self.next, self._runtime.flag()
        flag.set()


def _encode(data: object) -> str:
    text = json.dumps(_json_values.decode(_json_values.encode("data", data)), separators=(",", ":"))
    if len(text) > _MAX_DATA_BYTES:
        raise ValueError(f"data must be at most {_MAX_DATA_BYTES} bytes as JSON, not {len(text)}")
    return text


def _decode(entries: dict[str, Entry]) -> dict[str, Any]:
    return {name: json.loads(entry.data_json) for name, entry in entries.items()}


def _difference(old: dict[str, Entry], new: dict[str, Entry], is_member: bool) -> GroupChange:
    stayed = {name for name in old.keys() & new.keys() if old[name].incarnation == new[name].incarnation}
    return GroupChange(
        members=_decode(new),
        joined=tuple(name for name in new if name not in stayed),
        left=tuple(name for name in old if name not in stayed),
        updated=tuple(name for name in new if name in stayed and old[name] != new[name]),
        is_member=is_member,
    )


class _BaseGroup[AnyStore]:
    _IS_ASYNC: ClassVar[bool]

    def __init__(
        self,
        store: AnyStore,
        name: str,
        member: NodeId | None = None,
        data: object = None,
        *,
        lease_s: float | timedelta = 10.0,
        on_change: Callable[[GroupChange], object] | None = None,
        partitioner: Callable[[list[str]], _Partitioner] = ConsistentHashPartitioner,
        accept_lost_writes: bool = False,
    ) -> None:
        other_form = "Group" if self._IS_ASYNC else "AsyncGroup"
        self._runtime = runtime = runtime_for(store, is_async=self._IS_ASYNC, instead=other_form)
        member = "" if member is None else str(checked_id("member", member))
        check_callback("on_change", on_change)
        if not callable(partitioner):
            raise TypeError("partitioner must be a class or function that takes the names of the members")
        self._new_partitioner = partitioner
        self._member, self._on_change = member, on_change
        self._membership = Membership(
            SharedRuntime(runtime),
            name,
            self._member,
            lease_s=lease_s,
            on_elected=self._on_joined,
            on_lost=self._wake,
            accept_lost_writes=accept_lost_writes,
        )
        self._lease = self._membership.lease
        self._home = HomeProcess("this group")
        self._view = _UNREAD
        self._is_started = self._has_joined = self._is_closing = False
        self._error: Exception | None = None
        self._thread_in_callback: int | None = None
        self._data_lock = threading.RLock()
        self._changed, self._read_wanted, self._closed = _Signal(runtime), _Signal(runtime), runtime.flag()
        if data is not None:
            self.update(data)

    @property
    def members(self) -> dict[str, Any]:
        """Each member's name and data as last read, sorted by name. An outage does not change them."""
        return _decode(self._checked_view().entries)

    @property
    def is_member(self) -> bool:
        """Whether this process is among the members, and its lease is valid according to the local clock."""
        return self._is_member_in(self._view)

    def owner(self, key: AnyKey) -> str | None:
        """Return the member that the partitioner gives a key to, or None if there is none."""
        return self._checked_view().owner(key)

    def owns(self, key: AnyKey) -> bool:
        """Return whether this process is a member and the owner of a key.

        While members learn of a change, a key can have two owners or none. Use a `Lock` to exclude others.
        """
        self._check_started()
        view = self._view
        return view.owner(key) == self._member and self._is_member_in(view)

    def update(self, data: object) -> None:
        """Replace this member's data. Returns at once, and stores the latest data in the background."""
        self._home.check()
        if not self._member:
            raise ValueError("only a member has data; pass its name as `member`")
        if self._is_closing:
            raise self._error or RuntimeError("this group has been closed")
        text = _encode(data)
        with self._data_lock:
            version, old_text = self._lease.versioned_data
            if text != old_text:
                self._lease.versioned_data = version + 1, text
                self._read_wanted.send()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._lease.name!r} of {list(self._view.entries)}>"

    def _is_member_in(self, view: _View) -> bool:
        return not self._is_closing and self._membership.is_leader and self._own_entry(view) is not None

    def _own_entry(self, view: _View) -> Entry | None:
        entry = view.entries.get(self._member)
        return entry if entry is not None and entry.incarnation == self._lease.incarnation else None

    def _check_started(self) -> None:
        self._home.check()
        if not self._is_started:
            raise RuntimeError("this group has not been started; use `with` or `start`")

    def _checked_view(self) -> _View:
        self._check_started()
        if self._error is not None:
            raise self._error
        return self._view

    # -- operations

    async def _start(self, timeout_s: float | timedelta | None) -> None:
        self._home.check()
        limit_s = time_limit_s(timeout_s)
        if self._is_started or self._is_closing:
            raise RuntimeError("this group has already been started or closed; create another")
        self._is_started = True
        self._runtime.spawn(self._report(self._runtime.on_close(lambda: self._runtime.run(self._close()))))
        self._runtime.spawn(self._watch())
        try:
            is_ready = await self._wait(lambda view: view.is_ready, limit_s)
        except asyncio.CancelledError, KeyboardInterrupt:
            self._stop()
            raise
        if not is_ready and not self._is_closing:
            self._stop()
            raise TimeoutError(f"the store did not answer within {timeout_s} s, so this group is closed")

    async def _close(self) -> None:
        if self._home.is_inherited:
            return
        self._stop()
        await self._membership._close()
        if self._is_started and self._thread_in_callback != threading.get_ident():
            await self._closed.wait(self._lease.lease_s)

    async def _wait_until(
        self, condition: Callable[[dict[str, Any]], object], timeout_s: float | timedelta | None
    ) -> bool:
        check_callback("condition", condition)
        return await self._wait(lambda view: condition(_decode(view.entries)), time_limit_s(timeout_s))

    async def _wait(self, condition: Callable[[_View], object], limit_s: float) -> bool:
        deadline_s = self._runtime.now_s() + limit_s
        while True:
            changed, is_over = self._changed.next, self._is_closing
            if condition(self._checked_view()):
                return True
            left_s = deadline_s - self._runtime.now_s()
            if is_over or left_s <= 0:
                return False
            await changed.wait(min(left_s, self._lease.lease_s))

    def _on_joined(self, _token: int) -> None:
        self._has_joined = True
        self._wake()

    def _stop(self) -> None:
        self._is_closing = True
        self._wake()

    def _wake(self) -> None:
        self._read_wanted.send()
        self._changed.send()

    # -- background work

    async def _watch(self) -> None:
        interval_s = min(self._lease.lease_s / _READS, _MAX_READ_INTERVAL_S)
        was_read = True
        try:
            if self._member:
                await self._membership._start()
            while True:
                wanted = self._read_wanted.next
                if self._is_closing:
                    return
                was_read = await self._try_read(warn=was_read)
                await wanted.wait(interval_s)
        except Exception as error:  # noqa: BLE001 - the methods that use the view raise it
            if not self._is_closing:
                self._error = error
                LOG.error("the group %r is closed: %s", self._lease.name, error)
                self._stop()

    async def _try_read(self, warn: bool) -> bool:
        if self._membership._error is not None:
            raise self._membership._error
        try:
            await self._read()
            own = self._own_entry(self._view)
            if own is not None and self.is_member and own.version < self._lease.versioned_data[0]:
                await self._lease.send_data()
                await self._read()
        except STORE_ERRORS as error:
            if not is_transient(error) and error_code(error) not in DEFINITE_FAILURES:
                raise
            if warn:
                LOG.warning("the group %r waits for the store: %s", self._lease.name, error)
            return False
        return True

    async def _read(self) -> None:
        is_ready = self._view.is_ready or self._has_joined or not self._member
        incarnation = self._lease.incarnation
        entries = await self._lease.read_entries()
        if incarnation and self._member in entries:  # It may be replaced before it learns of its join.
            is_ready = is_ready or entries[self._member].incarnation not in (
                incarnation,
                self._lease.incarnation,
            )
        self._view = _View(entries, self._new_partitioner(list(entries)) if entries else None, is_ready)
        self._changed.send()

    async def _report(self, unregister: Callable[[], None]) -> None:
        """Call `on_change` until the group closes, and then leave it."""
        reported, was_member = _UNREAD.entries, False
        while True:
            changed, is_over, view = self._changed.next, self._is_closing, self._view
            is_member = self._is_member_in(view)
            if view.is_ready and (view.entries, is_member) != (reported, was_member):
                self._thread_in_callback = threading.get_ident()
                notify(self._on_change, _difference(reported, view.entries, is_member))
                self._thread_in_callback = None
                reported, was_member = view.entries, is_member
            if is_over:
                break
            try:
                await changed.wait(None)
            except asyncio.CancelledError:  # The event loop is shutting down.
                self._stop()
        self._closed.set()
        await self._membership._close()
        unregister()


class Group(_BaseGroup[Store]):
    """Joins the group `name` as `member`, or else only watches it. A `with` block starts and closes it.

    `data` is a JSON value of up to 64 KiB. A member that crashes is dropped after `lease_s` seconds. One that
    was only paused or cut off joins again by itself. A new process replaces a member of the same name, which
    then waits until the name is free. `partitioner(names)` divides the keys among the sorted members; all
    processes must pass the same. `accept_lost_writes` is as for `Lock`.

    `on_change(change)` is called in the background, one call at a time, and its errors are logged. The first
    call reports all members as joined. Changes in quick succession may be merged, or cancel out.
    """

    _IS_ASYNC = False

    def start(self, timeout_s: float | timedelta | None = None) -> None:
        """Join, and wait until the members have been read.

        Raises `TimeoutError` after `timeout_s`, and `ValueError` for a keyspace that `Lock` rejects. Either
        closes the group.
        """
        self._runtime.run(self._start(timeout_s))

    def close(self) -> None:
        """Leave the group, and stop watching it. Safe to call twice."""
        self._runtime.run(self._close())

    def wait_until(
        self, condition: Callable[[dict[str, Any]], object], timeout_s: float | timedelta | None = None
    ) -> bool:
        """Return True once `condition(members)` is true, or False after `timeout_s` or `close`.

        Like `members` and `owner`, it raises an error that has closed the group, such as NOPERM.
        """
        return self._runtime.run(self._wait_until(condition, timeout_s))

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncGroup(_BaseGroup[AsyncStore]):
    """A `Group` for asyncio. `on_change` is a plain function, which runs on the event loop."""

    _IS_ASYNC = True

    async def start(self, timeout_s: float | timedelta | None = None) -> None:
        """See `Group.start`."""
        await self._runtime.arun(self._start(timeout_s))

    async def close(self) -> None:
        """See `Group.close`."""
        await self._runtime.arun(self._close())

    async def wait_until(
        self, condition: Callable[[dict[str, Any]], object], timeout_s: float | timedelta | None = None
    ) -> bool:
        """See `Group.wait_until`."""
        return await self._runtime.arun(self._wait_until(condition, timeout_s))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
