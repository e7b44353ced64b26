"""The coordinator: it runs transactions, and recovers those that were interrupted."""

# ruff: noqa: BLE001, SLF001 - a participant may raise anything, and a log's methods are private to this package

import inspect
import logging
import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal, Protocol

from comity.blocks._arguments import text_bytes
from comity.blocks.commit.database import DatabaseParticipant
from comity.blocks.commit.decisions import DecisionLog
from comity.formats.calls import IndeterminateError
from comity.system.forks import HomeProcess

_logger = logging.getLogger("comity.blocks.commit")


class Participant(Protocol):
    """A resource that can take part in two-phase commit. It need not inherit from this class.

    It may also have `begin(transaction_id)` and `end(transaction_id)`, which are called before and after
    everything else in a transaction, whatever the outcome. Recovery calls neither.
    """

    def prepare(self, transaction_id: str, /) -> bool:
        """Return True to promise that `commit` will succeed, even after a crash. Anything else votes no."""

    def commit(self, transaction_id: str, /) -> object:
        """Durably apply a prepared transaction. Do nothing if that is already done."""

    def abort(self, transaction_id: str, /) -> object:
        """Discard a transaction, prepared or not. Do nothing if it is unknown."""

    def in_doubt(self) -> Iterable[str]:
        """Return the IDs of all transactions that are prepared, and neither committed nor aborted."""


class TransactionAbortedError(Exception):
    """The transaction took effect nowhere, and may be retried. `__cause__` is the error behind it, if any."""


@dataclass
class Transaction:
    """The state of one transaction, which its coordinator keeps up to date."""

    id: str
    """The ID that the participants get: 56 ASCII characters, never used again."""
    outcome: Literal["active", "committed", "aborted", "unknown"] = "active"
    errors: dict[str, Exception] = field(default_factory=dict)
    """The participants that failed to apply the outcome, by name. Recovery finishes their part."""


@dataclass(frozen=True)
class Recovery:
    """What one run of `TwoPhaseCoordinator.recover` did, and what is left for another."""

    committed: tuple[str, ...]
    """The IDs of the transactions that it found to be committed."""
    aborted: tuple[str, ...]
    """The IDs of the transactions that it found to be aborted, or decided to abort."""
    errors: Mapping[str, Exception]
    """The participants that failed, by name."""
    missing: tuple[str, ...]
    """The names of participants that a commit waits for, but that this coordinator was not given."""

    @property
    def is_complete(self) -> bool:
        """Whether no participant failed or was missing."""
        return not self.errors and not self.missing


class TwoPhaseCoordinator:
    """Commits a transaction at all of its participants or at none. It is thread-safe if they are.

    `participants` maps names to resources. The `log` stores these names, so each must mean the same resource
    to every coordinator that uses that log, also after a restart.
    """

    def __init__(self, participants: Mapping[str, Participant], log: DecisionLog) -> None:
        if not isinstance(participants, Mapping):
            raise TypeError(f"participants must be a dict from names to participants, not {participants!r}")
        if not participants:
            raise ValueError("participants must not be empty")
        if not isinstance(log, DecisionLog):
            raise TypeError(f"log must be a FileDecisionLog or a ClusterDecisionLog, not {log!r}")
        for name, participant in participants.items():
            _check_participant(name, participant)
        self._participants = dict(participants)
        self._log = log
        self._id_prefix = f"comity-{log.id}-"

    def __repr__(self) -> str:
        return f"TwoPhaseCoordinator({list(self._participants)}, {self._log!r})"

    @contextmanager
    def transaction(self, *names: str) -> Iterator[Transaction]:
        """Commit the work of a `with` block at the named participants, by default at all.

        An exception in the block aborts the transaction, and propagates. Raises `TransactionAbortedError` if
        a participant does not vote yes, and `IndeterminateError` if the log does not confirm the decision.
        A failure after the decision raises nothing: it is logged, and listed in `Transaction.errors`.
        """
        for name in names:
            if not isinstance(name, str) or name not in self._participants:
                raise ValueError(f"unknown participant {name!r}; use one of {list(self._participants)}")
        members = {name: self._participants[name] for name in names or self._participants}
        transaction = Transaction(self._id_prefix + secrets.token_hex(16))
        home = HomeProcess("this transaction", "begin one after the fork")
        begun: dict[str, Participant] = {}
        try:
            for name, participant in members.items():
                begun[name] = participant  # An interrupt may come when `begin` has already taken effect.
                try:
                    _call(participant, "begin", transaction.id)
                except Exception:
                    del begun[name]
                    raise
            yield transaction
            home.check()
            self._decide(transaction, members, self._collect_votes(transaction, members))
            _tell_all(members, "commit", transaction)
            if not transaction.errors:
                self._forget(transaction.id)
        except BaseException:
            if transaction.outcome in ("active", "aborted") and not home.is_inherited:
                transaction.outcome = "aborted"
                _tell_all(begun, "abort", transaction)
            raise
        finally:
            if not home.is_inherited:
                _tell_all(begun, "end", transaction)

    def _collect_votes(self, transaction: Transaction, members: Mapping[str, Participant]) -> int:
        """Prepare every participant, and return the epoch from before the first."""
        aborted = f"transaction {transaction.id} was aborted"
        try:
            epoch = self._log._epoch()
        except Exception as error:
            raise TransactionAbortedError(f"{aborted}: the decision log failed: {error}") from error
        for name, participant in members.items():
            try:
                vote = participant.prepare(transaction.id)
            except Exception as error:
                raise TransactionAbortedError(f"{aborted}: {name!r} could not prepare: {error}") from error
            if vote is not True:
                raise TransactionAbortedError(f"{aborted}: {name!r} voted {vote!r} instead of True")
        return epoch

    def _decide(self, transaction: Transaction, names: Iterable[str], epoch: int) -> None:
        transaction.outcome = "unknown"  # From here on, not even an interrupt may lead to an abort.
        try:
            is_recorded = self._log._record_commit(transaction.id, list(names), epoch)
        except Exception as error:
            raise IndeterminateError(
                f"INDETERMINATE transaction {transaction.id} may have committed, and stays prepared until "
                f"recover() runs: the decision log failed: {error}"
            ) from error
        if not is_recorded:
            transaction.outcome = "aborted"
            raise TransactionAbortedError(
                f"transaction {transaction.id} was aborted by a concurrent recovery"
            )
        transaction.outcome = "committed"

    def _forget(self, transaction_id: str) -> None:
        try:
            self._log._forget(transaction_id)
        except Exception as error:
            _logger.info("the decision on %s stays in the log until recovery: %r", transaction_id, error)

    def recover(self) -> Recovery:
        """Commit or abort every transaction of this log that is in doubt at one of the participants.

        It is safe at any time, but may abort transactions that are collecting their votes. A participant's
        error is reported in the result; an error of the log is raised.
        """
        errors: dict[str, Exception] = {}
        # Only what was prepared before the fence is sure to be stopped by it.
        fenced = {each for ids in self._in_doubt(errors).values() for each in ids}
        commits = self._log._commits(fence=bool(fenced))
        # A commit may be forgotten only on the evidence of a list that is newer than the decision.
        in_doubt = self._in_doubt(errors)
        aborted: dict[str, None] = {}
        unfinished = set()
        for name, ids in in_doubt.items():
            # A commit that a database no longer lists may not have reached its standby.
            is_database = isinstance(self._participants[name], DatabaseParticipant)
            unlisted = [
                each for each, names in commits.items() if is_database and name in names and each not in ids
            ]
            for each in (*ids, *unlisted):
                try:
                    if each in commits:
                        self._participants[name].commit(each)
                    elif each in fenced:
                        aborted[each] = None
                        self._participants[name].abort(each)
                except Exception as error:
                    errors[name] = error
                    unfinished.add(each)
        for each, names in commits.items():
            if each not in unfinished and all(name in in_doubt for name in names):
                self._forget(each)
        missing = {name for names in commits.values() for name in names} - self._participants.keys()
        return Recovery(tuple(sorted(commits)), tuple(aborted), errors, tuple(sorted(missing)))

    def _in_doubt(self, errors: dict[str, Exception]) -> dict[str, list[str]]:
        """Return this log's prepared transactions at each participant that has not failed."""
        found = {}
        for name, participant in self._participants.items():
            if name not in errors:
                try:
                    found[name] = [each for each in _ids(participant) if each.startswith(self._id_prefix)]
                except Exception as error:
                    errors[name] = error
        return found


def _ids(participant: Participant) -> list[str]:
    """Reject a wrong answer, which would pass for "nothing is in doubt" and let a commit be forgotten."""
    answer = participant.in_doubt()
    ids = list(answer)
    if isinstance(answer, str) or not all(isinstance(each, str) for each in ids):
        raise TypeError(f"in_doubt() must return a collection of strings, not {answer!r}")
    return ids


def _call(participant: Participant, step: str, transaction_id: str) -> None:
    if callable(method := getattr(participant, step, None)):
        method(transaction_id)


def _tell_all(members: Mapping[str, Participant], step: str, transaction: Transaction) -> None:
    """Call each participant, even after an interrupt: recovery cannot free one that has not prepared."""
    interrupt = None
    for name, participant in members.items():
        try:
            _call(participant, step, transaction.id)
        except Exception as error:
            transaction.errors.setdefault(name, error)
            _logger.warning("%r could not %s %s; run recover(): %r", name, step, transaction.id, error)
        except BaseException as error:
            interrupt = error
    if interrupt is not None:
        raise interrupt


def _check_participant(name: str, participant: object) -> None:
    text_bytes("a participant's name", name)
    if isinstance(participant, type):
        raise TypeError(f"participant {name!r} must be an instance, not the class {participant.__name__}")
    for step in "prepare", "commit", "abort", "in_doubt":
        method = getattr(participant, step, None)
        if not callable(method):
            is_connection = hasattr(participant, "cursor") or hasattr(participant, "begin_nested")
            advice = "; wrap a connection in DatabaseParticipant" if is_connection else ""
            if hasattr(type(participant), "proxy"):
                advice = "; pass its .proxy"
            raise TypeError(f"participant {name!r} has no method {step}(){advice}")
    for step in "begin", "prepare", "commit", "abort", "end", "in_doubt":
        if inspect.iscoroutinefunction(getattr(participant, step, None)):
            raise TypeError(f"{step}() of participant {name!r} must not be async")
