"""KEYS, SCAN, DBSIZE and RANDOMKEY on an external backend, one page of rows at a time."""

from __future__ import annotations

from collections.abc import Callable

from comity.formats import resp
from comity.node.clients.connection import ClientRequest
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import MOVED
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, EngineError, Fenced, Row, end_of
from comity.protocols.engine.core import EngineCore
from comity.store import replies
from comity.store.commands.keys import scan_options
from comity.store.errors import CommandError
from comity.store.glob import matcher
from comity.store.registers import type_of
from comity.store.scan import GOLDEN_RATIO_STEP, MAX_EXACT_COUNT

PAGE = 1000
MAX_REPLY_BYTES = 16 << 20
HASH_SPACE_SIZE = 1 << 64
TOO_MANY = resp.error("ERR the external backend has too many keys to list at once: use SCAN")


class ExternalScan:
    """One KEYS, SCAN, DBSIZE or RANDOMKEY command in progress on an external backend."""

    def __init__(
        self,
        context: NodeContext,
        core: EngineCore,
        request: ClientRequest,
        done: Callable[[ExternalScan, bytes], None],
    ) -> None:
        self.context, self.core, self.run, self.done = context, core, request, done
        self.name = request.info.name
        self.rows_left = {"dbsize": MAX_EXACT_COUNT, "randomkey": 10}.get(self.name, HASH_SPACE_SIZE)
        """The number of rows that may still be examined."""
        self.type_name = b""
        self.found: list[bytes] = []
        self.count = self.size = self.start = self.last = 0

    def begin(self) -> None:
        """Parse the command and request the first page."""
        args = self.run.commands[0]
        pattern = args[1] if self.name == "keys" else b"*"
        try:
            if self.name == "scan":
                options = scan_options(args)
                self.start, self.rows_left = options.position, min(options.count, PAGE)
                pattern, self.type_name = options.pattern, options.type_name
            elif self.name == "randomkey":
                self.start = self.context.next_request_id() * GOLDEN_RATIO_STEP % HASH_SPACE_SIZE
            self.matches = matcher(pattern)
        except CommandError as error:
            # The reply must not be delivered while the command is still being dispatched.
            reply = replies.error(error.text)
            self.context.offload(lambda: None, lambda: self.done(self, reply))
            return
        self._request_page(VALUES + self.start.to_bytes(8, "big"))

    def _request_page(self, start: bytes) -> None:
        space, limit = self.core.space, min(max(self.rows_left, 10), PAGE) + 1
        self.core.ask(
            lambda engine: engine.scan(space, start, end_of(VALUES), limit), self._on_page, self._failed
        )

    def _failed(self, error: EngineError) -> None:
        reply = resp.error(f"CLUSTERDOWN the engine of '{self.core.context.group}': {error}")
        self.done(self, MOVED if isinstance(error, Fenced) else reply)

    def _on_page(self, rows: list[Row]) -> None:
        try:
            answer = self._process_page(rows)
        except CommandError as error:  # A key may be longer than any that a client can write.
            answer = replies.error(error.text)
        if answer is not None:
            self.done(self, answer)

    def _process_page(self, rows: list[Row]) -> bytes | None:
        """Collect the matching keys from a page of backend rows. Return the command's reply, or None if
        another page was requested.
        """
        for row in rows:
            place, key = int.from_bytes(row.place[1:PLACE_BYTES], "big"), row.place[PLACE_BYTES:]
            if self.rows_left <= 0 and place != self.last and (self.count or self.name != "randomkey"):
                return self._answer(place)
            self.rows_left, self.last = self.rows_left - 1, place
            lives = not self.core.expired(row)
            if lives and self.type_name in (b"", type_of(row.value or b"")) and self.matches(key):
                self.count += 1
                if self.name != "dbsize":
                    self.found.append(resp.bulk(key))
                    self.size += len(key) + 64
        late = self.context.now_ns - self.run.arrived_ns > self.context.bounds.request_deadline_ns
        if rows and (late or self.size > MAX_REPLY_BYTES):
            return TOO_MANY
        if rows:
            self._request_page(rows[-1].place + b"\0")
        elif self.name == "randomkey" and self.start and not self.count:
            self.start = 0
            self._request_page(VALUES)
        else:
            return self._answer(0)
        return None

    def _answer(self, following: int) -> bytes:
        """Build the reply. `following` is the first hash that was not examined, or 0 at the end of
        the keys.
        """
        if self.name == "dbsize":
            return resp.integer(self.count * HASH_SPACE_SIZE // (following or HASH_SPACE_SIZE))
        if self.name == "randomkey":
            return self.found[0] if self.found else resp.null(self.run.connection.protocol)
        keys = resp.array(self.found)
        return keys if self.name == "keys" else resp.array([resp.bulk(b"%d" % following), keys])
