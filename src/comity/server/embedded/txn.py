"""Optimistic transactions for an embedded store, built on WATCH, MULTI and EXEC."""

from collections.abc import Iterable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Protocol

from comity.formats.calls import Argument, Command
from comity.store.command_table import find, keys_of


class Session(Protocol):
    """The part of `embedded.Session` that a transaction uses."""

    def execute(self, *command: Argument) -> Any:
        """Execute one command and return its reply."""

    def submit(self, commands: Iterable[Command]) -> Future[list[Any]]:
        """Pipeline commands and return a future of their replies, including errors."""

    def close(self) -> None:
        """Close the session."""


class ConflictError(Exception):
    """A key that the transaction read was changed by another writer. Nothing was written; retry it."""


class Transaction:
    """An optimistic transaction. Reads run immediately; writes are queued and applied atomically on commit.

    The commit fails if a key that was read has changed. Keys may be in any log-replicated keyspaces.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._writes: list[tuple[Argument, ...]] = []
        self._written_keys: set[bytes] = set()
        self.answers: list[Any] = []
        """The replies to the writes, after the commit."""

    def execute(self, *command: Argument) -> Any:
        """Execute a read and return its reply, or queue a write and return None.

        Raises `ValueError` for a command without keys, and for a read of a key that has a queued write.
        """
        if not command:
            raise ValueError("the command is empty")
        args = [word if isinstance(word, bytes) else str(word).encode() for word in command]
        found = find(args[0])
        if found is None or not {"write", "readonly"} & found.flags:
            raise ValueError(
                f"{command[0]!r} is not allowed in a transaction: it does not read or write keys"
            )
        keys = keys_of(found, args)
        if not keys:
            raise ValueError(f"{command[0]!r} is not allowed in a transaction: it names no key")
        if "write" in found.flags:
            self._writes.append(command)
            self._written_keys.update(keys)
            return None
        if late := self._written_keys.intersection(keys):
            raise ValueError(f"cannot read {late.pop()!r}, which has a queued write: read before you write")
        self._session.execute("WATCH", *keys)
        return self._session.execute(*command)

    def get(self, key: Argument) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        value: bytes | None = self.execute("GET", key)
        return value

    def set(self, key: Argument, value: Argument) -> None:
        """Queue a SET."""
        self.execute("SET", key, value)

    def commit(self) -> None:
        """Apply the queued writes. The `with` block calls this when it ends without an exception.

        Raises `ConflictError` if a key that was read has changed. As in Redis, a command that fails while
        executing does not roll back the others: its error is raised, and `answers` has all replies.
        """
        answers = self._session.submit([("MULTI",), *self._writes, ("EXEC",)]).result()
        result = answers[-1]
        if result is None:
            raise ConflictError("a key read by the transaction has changed: nothing was done; retry it")
        refused = next((answer for answer in answers if isinstance(answer, Exception)), None)
        if refused is not None:
            raise refused
        self.answers = list(result)
        failed = next((answer for answer in result if isinstance(answer, Exception)), None)
        if failed is not None:
            raise failed

    def __enter__(self) -> Transaction:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self.commit()
        finally:
            self._session.close()
