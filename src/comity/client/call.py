"""The retry state of one command, pipeline or transaction: what to send, and what is safe to resend."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from comity.client.commands import Request, Words
from comity.client.errors import (
    INDETERMINATE,
    PASSING,
    REFUSALS,
    NotDoneError,
    UnknownOutcomeError,
    reply_code,
)
from comity.client.request_ids import RequestIds
from comity.client.topology import ClusterTopology

MOST = 64
"""The number of recent replies per client that a group keeps for deduplication."""
TRANSACTIONS = -1
"""Stands in for a group ID in the request IDs of transactions, which may span groups."""
FORGOTTEN = "this client id is not known"
NO_NUMBER = (
    "CLIENT ",
    "'client|once'",
    "clients that number their requests",
    "in no transaction",
    "once every node",
)
"""Fragments of the errors that reject a request ID, for example because the keyspace is now leaderless."""
SEVERAL = "CROSSSLOT"
"""The error when keys span more shards than the client knew, so that one request ID cannot cover them."""
UNTRIED = REFUSALS | {"NOPERM", "NOAUTH", INDETERMINATE}
"""Error codes that reveal nothing about the outcome of an earlier attempt."""


class Call:
    """One command, pipeline or transaction, tracked across its attempts.

    A `transaction` is wrapped in MULTI and EXEC. A `pinned` call depends on connection state such as WATCH,
    so it is sent once and never on another connection.
    """

    def __init__(self, requests: Sequence[Request], *, transaction: bool = False, tied: bool = False) -> None:
        self.requests = requests
        """The requests that have no final reply yet."""
        self.transaction, self.tied = transaction, tied
        self.replies: list[Any] = []
        """The final replies. An error reply is stored as an exception."""
        self.writes = [request for request in requests if not request.facts.repeatable]
        self.numbered = bool(self.writes) and not tied and self._can_be_numbered()
        self.sent = False
        """Whether the current attempt may have reached a node."""
        self.unknown = False
        """Whether an earlier attempt may have been executed."""
        self._words: list[Words] = []

    def _can_be_numbered(self) -> bool:
        if self.transaction:
            return all(
                each.keyspace.logged if each.keys else each.facts.repeatable and not each.facts.data
                for each in self.requests
            )
        for each in self.writes:
            if not (each.facts.numbered and each.keyspace.logged and each.group is not None):
                return False
        return len(self.requests) == 1 or (len(self.writes) <= MOST and not self._reads_before_it_writes())

    def _reads_before_it_writes(self) -> bool:
        """Return True if a retried read could observe a write that comes later in the same pipeline."""
        written: set[bytes] = set()
        for each in reversed(self.requests):
            if not each.facts.repeatable:
                written.update(each.keys)
            elif written and each.facts.data and not (each.keys and written.isdisjoint(each.keys)):
                return True
        return False

    @property
    def repeatable(self) -> bool:
        """Whether the call is safe to resend after its reply was lost."""
        return self.numbered or not self.writes

    @property
    def blocks(self) -> bool:
        """Whether the call contains a blocking command."""
        return not self.transaction and any(each.facts.blocks for each in self.requests)

    def words(self, numbers: RequestIds) -> list[Words]:
        """Return the commands to send. Every attempt uses the same request IDs."""
        if self._words:
            return self._words
        if self.transaction:
            number = numbers.next(TRANSACTIONS) if self.numbered else ()
            self._words = [("MULTI",), *(each.words for each in self.requests), (*number, "EXEC")]
        else:
            self._words = [
                numbers.next(each.group) + each.words
                if self.numbered and each.facts.numbered and each.group is not None
                else each.words
                for each in self.requests
            ]
        return self._words

    # -- after an attempt

    def lost(self, error: Exception) -> None:
        """Record that an attempt got no reply. Raise the final error if a retry would be unsafe."""
        self.unknown = self.unknown or (self.sent and bool(self.writes))
        if self.tied or (self.unknown and not self.numbered):
            raise self.failure(error)

    def answered(self, replies: list[Any], numbers: RequestIds, members: ClusterTopology) -> Exception | None:
        """Store the final replies. Return the error that makes the rest need a retry, or None when done."""
        for at in range(len(replies) - 1 if self.transaction else 0, len(replies)):
            if isinstance(replies[at], Exception) and self._is_open(replies[at]):
                break
        else:
            self.replies += replies
            return None
        error: Exception = replies[at]
        rest = [each for each in replies[at:] if isinstance(each, Exception)]
        forgotten = [each for each in rest if FORGOTTEN in str(each)] if self.numbered else []
        if forgotten:
            numbers.forget()
        if self._refuses_number(error) and reply_code(error) != "NOPERM":
            members.hint()
        if any(reply_code(each) == INDETERMINATE and each not in forgotten for each in rest):
            self.unknown = bool(self.writes)
        if self.tied or (self.unknown and not self.numbered) or self._was_overtaken(at, replies):
            if self.unknown:
                raise self.failure(error)
            self.replies += replies
            return None
        if not self.transaction:
            self.replies += replies[:at]
            self.requests, self._words = self.requests[at:], self._words[at:]
        if not self.unknown and (forgotten or self._refuses_number(error)):
            self.numbered, self._words = not self._refuses_number(error), []
        return error

    def _is_open(self, reply: object) -> bool:
        """Return True if a reply is an error that does not settle the outcome of its command."""
        if not isinstance(reply, Exception):
            return False
        code = reply_code(reply)
        passing = code in PASSING or code == INDETERMINATE
        return passing or (self.unknown and code in UNTRIED) or self._refuses_number(reply)

    def _refuses_number(self, error: Exception) -> bool:
        return self.numbered and (
            reply_code(error) == SEVERAL or any(part in str(error) for part in NO_NUMBER)
        )

    def _was_overtaken(self, at: int, replies: list[Any]) -> bool:
        """Return True if a later write was executed, so that a retry would reorder the commands."""
        if self.transaction:
            return isinstance(replies[0], Exception)  # Without MULTI each command was on its own.
        later = zip(self.requests[at:], replies[at:], strict=True)
        return any(not each.facts.repeatable and not self._is_open(reply) for each, reply in later)

    def failure(self, error: Exception) -> Exception:
        """Return the exception that the application sees when the call ends with `error`."""
        if not self.writes:
            return error
        alone = len(self.requests) == 1 and not self.replies
        what = (
            "the transaction"
            if self.transaction
            else repr(self.writes[0].words[0])
            if alone
            else "the pipeline"
        )
        found: Exception
        if self.unknown:
            found = UnknownOutcomeError(
                f"{what} may have been executed, or may still be; check before retrying: {error}"
            )
        elif self.replies:
            found = UnknownOutcomeError(
                f"only the first {len(self.replies)} commands of {what} were executed: {error}"
            )
        else:
            found = NotDoneError(f"{what} was not executed and is safe to retry: {error}")
        found.__cause__ = error
        return found
