"""One command, pipeline or transaction on its way: what is sent, and what may be sent again."""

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
"""Of so many writes a group keeps the answers for whoever asks again."""
TRANSACTIONS = -1
"""Instead of a group: transactions may have keys of several."""
FORGOTTEN = "this client id is not known"
NO_NUMBER = (
    "CLIENT ",
    "'client|once'",
    "clients that number their requests",
    "in no transaction",
    "once every node",
)
"""In errors that refuse a number: the keyspace has no log any more, for example."""
SEVERAL = "CROSSSLOT"
"""The keys are in more shards than was known, and each would count by itself."""
UNTRIED = REFUSALS | {"NOPERM", "NOAUTH", INDETERMINATE}
"""These replies say nothing of what became of an earlier attempt."""


class Call:
    """transaction: the requests go between MULTI and EXEC. tied: they need what their connection remembers,
    such as a WATCH, and so are sent once and on no other."""

    def __init__(self, requests: Sequence[Request], *, transaction: bool = False, tied: bool = False) -> None:
        self.requests = requests
        """Those that have no final reply yet."""
        self.transaction, self.tied = transaction, tied
        self.replies: list[Any] = []
        """The final ones; an error reply is an exception among them."""
        self.writes = [request for request in requests if not request.facts.repeatable]
        self.numbered = bool(self.writes) and not tied and self._can_be_numbered()
        self.sent = False
        """Whether the present attempt may have reached a node."""
        self.unknown = False
        """Whether an earlier attempt may have been done."""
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
        """Whether a read, sent again, could see a write that stands behind it."""
        written: set[bytes] = set()
        for each in reversed(self.requests):
            if not each.facts.repeatable:
                written.update(each.keys)
            elif written and each.facts.data and not (each.keys and written.isdisjoint(each.keys)):
                return True
        return False

    @property
    def repeatable(self) -> bool:
        """Whether it may be sent again when its answer is lost."""
        return self.numbered or not self.writes

    @property
    def blocks(self) -> bool:
        """Whether it may wait for other clients."""
        return not self.transaction and any(each.facts.blocks for each in self.requests)

    def words(self, numbers: RequestIds) -> list[Words]:
        """What to send. Every attempt has the same numbers."""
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
        """An attempt has no answer. Raises where there must not be another."""
        self.unknown = self.unknown or (self.sent and bool(self.writes))
        if self.tied or (self.unknown and not self.numbered):
            raise self.failure(error)

    def answered(self, replies: list[Any], numbers: RequestIds, members: ClusterTopology) -> Exception | None:
        """Keep the replies that are final. Returns the error for which the rest is to be sent again, None
        where the call is over."""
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
        """Whether a reply is something else than the result of its command."""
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
        """Whether a later write was done, so that another attempt would change the order."""
        if self.transaction:
            return isinstance(replies[0], Exception)  # Without MULTI each command was on its own.
        later = zip(self.requests[at:], replies[at:], strict=True)
        return any(not each.facts.repeatable and not self._is_open(reply) for each, reply in later)

    def failure(self, error: Exception) -> Exception:
        """What the application sees when the call is given up after this error."""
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
