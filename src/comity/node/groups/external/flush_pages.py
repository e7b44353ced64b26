"""The steps of a flush that the backend executes itself, so that the keys stay out of this process.

A step deletes the values of one page, and the rows of their watches. It leaves divided collections, whose
nodes may be too many for one call, and lists them for DEL.

A step may be repeated, but a delayed one must not delete what is written after the flush has ended. So it
depends on the version of the row `PROBE`, and a step whose reply was lost is ruled out by writing that row.

A step calls the driver's `delete_values(space, start, most, guard)`, which is private because it depends on
the `layout`. It atomically deletes about `most` rows of `VALUES` from `start` on, but not the probe's keys.
It returns where the page ends, and whether it has rows left. The end has `PLACE_BYTES`, or is that of
`VALUES`. If the row `guard` has another version, it deletes nothing and returns None.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from comity.formats import resp
from comity.node.clients.request import ClientRequest
from comity.node.groups.external.headers import scan_headers
from comity.node.groups.external.layout import ALL_VALUES
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.runtime.errors import INDETERMINATE, MOVED
from comity.protocols.engine.contract import (
    ANY,
    PLACE_BYTES,
    PROBE,
    VALUES,
    Engine,
    EngineError,
    Fenced,
    Range,
    Rejected,
    Row,
    Space,
    Unavailable,
)
from comity.protocols.engine.core import RETRY_NS, EngineCore
from comity.replica import NEVER, REASON_BUSY, REASON_INVALID, Refused
from comity.store.leaderless.scan import HASH_SPACE_SIZE
from comity.store.state.probe_keys import is_probe_key

PAGE = b"PAGE"
"""`FLUSHDB PAGE cursor` is a step, which only nodes send. Its reply has the form of SCAN's, with the keys
that are left in the page, or it is `MUST_LIST`.
"""
MUST_LIST = b"+LIST\r\n"
"""Nothing was deleted, because the driver cannot, or because a migration must learn each key."""
PAGE_ROWS = 2000


def is_page_request(request: ClientRequest, args: list[bytes]) -> bool:
    """Return whether a command is a step of a flush."""
    if len(args) != 3 or args[:2] != [b"FLUSHDB", PAGE] or not request.is_pinned:
        return False
    return args[2].isdigit() and len(args[2]) <= len(str(HASH_SPACE_SIZE)) and int(args[2]) < HASH_SPACE_SIZE


class _Page(NamedTuple):
    end: bytes
    left_keys: list[bytes]


@dataclass(eq=False)
class _Step:
    request: ClientRequest
    is_in_doubt: bool = False
    """Whether an attempt may have deleted keys, or may yet."""
    is_last_attempt: bool = False


@dataclass(eq=False)
class FlushPages:
    """Executes the steps of one replica."""

    group: KeyedReplica
    core: EngineCore
    on_deleted: Callable[[bool], None]
    """Called when keys may be gone. Its argument is True if a delayed attempt may delete more."""
    deliver: Callable[[ClientRequest, bytes], None]
    deadline_ns: int = NEVER
    _running: list[_Step] = field(default_factory=list)
    _waiting: list[_Step] = field(default_factory=list)
    """The steps that have failed, and are repeated at `deadline_ns`."""

    def begin(self, request: ClientRequest) -> None:
        """Start a step."""
        self._attempt(_Step(request))

    def tick(self) -> None:
        """Repeat the steps that have failed, if that is due."""
        if self.group.context.now_ns >= self.deadline_ns:
            steps, self._waiting, self.deadline_ns = self._waiting, [], NEVER
            for step in steps:
                self._attempt(step)

    def give_up(self) -> None:
        """Repeat none of the current steps, because the replica may get no further `tick`."""
        for step in self._running:
            step.is_last_attempt = True
        steps, self._waiting, self.deadline_ns = self._waiting, [], NEVER
        for step in steps:
            if step.is_in_doubt:
                self.on_deleted(True)
            self.deliver(step.request, INDETERMINATE if step.is_in_doubt else MOVED)

    def _attempt(self, step: _Step) -> None:
        self._running.append(step)
        position = int(step.request.commands[0][2])
        start = VALUES + position.to_bytes(PLACE_BYTES - len(VALUES))
        may_delete = not (self.core.marks_changed_keys or self.group.frozen)
        self.core.ask(
            partial(_delete_page, self.core.space, start, may_delete, step.is_in_doubt),
            partial(self._on_page, step),
            partial(self._on_failed, step),
        )

    def _on_page(self, step: _Step, page: _Page | None) -> None:
        self._running.remove(step)
        if page is not None or step.is_in_doubt:
            self.on_deleted(False)
        if page is None:
            self.deliver(step.request, INDETERMINATE if step.is_in_doubt else MUST_LIST)
            return
        cursor = resp.bulk(b"%d" % int.from_bytes(page.end[len(VALUES) :]))
        self.deliver(step.request, resp.array([cursor, resp.array([*map(resp.bulk, page.left_keys)])]))

    def _on_failed(self, step: _Step, error: EngineError) -> None:
        self._running.remove(step)
        context = self.group.context
        step.is_in_doubt |= not isinstance(error, Unavailable | Rejected | Fenced)
        is_late = context.now_ns - step.request.arrived_ns >= context.bounds.request_deadline_ns
        is_final = is_late or step.is_last_attempt or isinstance(error, Rejected | Fenced)
        if step.is_in_doubt:
            self.on_deleted(is_final)
        if not is_final:
            self._waiting.append(step)
            self.deadline_ns = min(self.deadline_ns, context.now_ns + RETRY_NS)
        elif step.is_in_doubt:
            self.deliver(step.request, INDETERMINATE)
        elif step.is_last_attempt or isinstance(error, Fenced):
            self.deliver(step.request, MOVED)
        else:
            reason = REASON_INVALID if isinstance(error, Rejected) else REASON_BUSY
            refusal = Refused(reason, f"the engine of '{self.core.context.group}': {error}")
            self.deliver(step.request, self.group.error_of(refusal))


def _delete_page(
    space: Space, start: bytes, may_delete: bool, is_in_doubt: bool, engine: Engine
) -> _Page | None:
    """Delete the page that begins at `start`, or return None if its keys must be listed. As in `headers`, a
    driver's method counts only if its own class defines it.
    """
    if is_in_doubt and not all(engine.write(space, [Row(PROBE, b"", ANY)])):
        raise Unavailable("an earlier attempt may still arrive")
    delete_values = vars(type(engine)).get("delete_values")
    if not (may_delete and delete_values):
        return None
    (guard,) = engine.read(space, [PROBE])
    if (result := delete_values(engine, space, start, PAGE_ROWS, guard)) is None:
        raise Unavailable("another write has overtaken the flush")
    end, has_left_rows = result
    keys: list[bytes] = []
    try:
        while has_left_rows and (rows := scan_headers(engine, space, Range(start, end), PAGE_ROWS)):
            keys += [row.place[PLACE_BYTES:] for row in rows]
            start = rows[-1].place + b"\0"
    except EngineError as error:  # It must not claim that nothing was done.
        raise EngineError(str(error)) from None
    return _Page(VALUES if end == ALL_VALUES.end else end, [key for key in keys if not is_probe_key(key)])
