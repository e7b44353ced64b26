"""The sequential specification of a key-value map, including Redis string commands.

Operation names come in two styles, distinguished by case:

- Lower case, as other tools record them: `get`/`read` (the ok value is the value read), `put`/`write`,
  `append` (concatenates; the ok value is ignored), `delete`, `cas` with [from, to], and `txn` with [[f, key,
  value], ...] (f is r, w or append) on a single key.
- Upper case, Redis commands with Redis replies. The value is the list of arguments after the key (or the only
  argument). The ok value is the reply: a string, an integer, null for nil, or {"error": text}. `EXEC` takes
  [[name, argument, ...], ...], all on the event's key; its ok value is the list of replies, or null if a
  watched key changed.
"""

from collections.abc import Hashable, Sequence
from typing import Any

from comity.checkers.datatypes.base import REFUSED, Action, Goal, Step, Use, show
from comity.checkers.datatypes.commands import (
    READ_COMMANDS,
    Apply,
    BadArguments,
    ErrorReply,
    command,
    is_error,
    text_of,
    transaction,
)
from comity.checkers.datatypes.kv_effects import (
    COMMANDS_RETURNING_OLD_VALUE,
    DELETES,
    INCREMENTS,
    Observations,
    arguments_of,
    goal_of,
    set_options,
    use_of,
)
from comity.checkers.datatypes.register import READS, WRITES, CasRegister, read_action, write_action
from comity.checkers.history import Operation, Outcome

INTEGER_REPLY_COMMANDS = INCREMENTS | {"APPEND", "STRLEN", "SETNX", "DEL", "UNLINK", "EXISTS"}


class KeyValue(CasRegister):
    """A map of keys to values, checked key by key. Each key is a register with more operations.

    `initial` is the value of an unwritten key: None for absent, or "" if the source reads a missing key as
    empty. See `Semantics` for `nil_read` and `failed_cas`.
    """

    name = "kv"

    def split(self, operation: Operation) -> Hashable:
        if operation.f != "txn":
            key: Hashable = operation.key
            return key
        # A null key in a micro-operation stands for the operation's own key.
        named = [operation.key, *(micro[1] for micro in self._micro_operations(operation))]
        keys = list(dict.fromkeys(key for key in named if key is not None))
        if len(keys) > 1:
            raise self.unsuitable(
                operation, f"an operation must use one key, but this one uses {show(tuple(keys))}"
            )
        return keys[0] if keys else None

    def observes(self, operation: Operation) -> bool:
        f, known = operation.f, operation.outcome is Outcome.OK
        if f in READS or f in READ_COMMANDS:
            return True
        if f == "cas":
            return operation.outcome is Outcome.FAIL
        if f == "SETNX":
            return known and operation.result == 0
        if f in {"DEL", "UNLINK"}:
            return known and operation.result == 0
        if f == "GETDEL":
            return known and operation.result is None
        if f == "EXEC":
            return known and operation.result is None
        if f == "SET":
            options = set_options(operation)
            return (
                known and operation.result is None and bool(options & {"NX", "XX"}) and "GET" not in options
            )
        return False

    def counts(self, operation: Operation) -> bool:
        if operation.f == "EXEC" and operation.result is None and operation.outcome is Outcome.OK:
            # Aborted by WATCH: the transaction had no effect and observed nothing.
            return False
        return super().counts(operation)

    def can_fail(self, operation: Operation) -> bool:
        f = operation.f
        if not super().can_fail(operation) or f in DELETES or f == "append":
            return False
        if f == "txn":
            return any(micro[0] == "r" for micro in self._micro_operations(operation))
        return f != "SET" or bool(set_options(operation) & {"NX", "XX", "GET"})

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def action(self, operation: Operation) -> Action:
        f, value, outcome = operation.f, operation.value, operation.outcome
        if f in READS or f in WRITES or f == "cas":
            return super().action(operation)
        if f in DELETES:
            return write_action(None)
        if f == "append":
            tail = value if isinstance(value, str) else None
            return Action(_concatenate(value, outcome is Outcome.OK), False, appends=tail)
        if f == "txn":
            return Action(self._transaction_step(operation), False)
        try:
            return self._command_action(operation)
        except BadArguments as error:
            raise self.unsuitable(operation, str(error)) from None

    def _command_action(self, operation: Operation) -> Action:
        """Return the action of an upper-case operation, that is, a Redis command. Raises `BadArguments`."""
        known = operation.outcome is Outcome.OK
        arguments = arguments_of(operation)
        if operation.f == "EXEC":
            if not isinstance(operation.value, tuple):
                raise BadArguments("EXEC takes [[name, argument, ...], ...]")
            apply = transaction(operation.value)
            replies = operation.result
            if known and not (isinstance(replies, tuple) and len(replies) == len(operation.value)):
                raise BadArguments("the reply to EXEC must be null or a list with one reply per command")
            return Action(_expect_reply(apply, replies) if known else _ignore_reply(apply), False)
        apply = command(operation.f, arguments)
        reply = operation.result
        if known and is_error(reply):
            return Action(_expect_error(apply), True)
        if (
            known
            and operation.f in INTEGER_REPLY_COMMANDS
            and (not isinstance(reply, int) or isinstance(reply, bool))
        ):
            raise BadArguments(f"the reply to {operation.f} must be an integer, not {show(reply)}")
        if operation.f == "GET" and known:
            return read_action(text_of(reply))
        if operation.f == "SET" and len(arguments) == 1:
            return write_action(text_of(arguments[0]))
        if operation.f in COMMANDS_RETURNING_OLD_VALUE or "GET" in set_options(operation):
            reply = text_of(reply)
        return Action(
            _expect_reply(apply, reply) if known else _ignore_reply(apply), self.observes(operation)
        )

    def _micro_operations(self, operation: Operation) -> tuple[tuple[str, Any, Any], ...]:
        """Return the (f, key, value) steps of a `txn`, after validating their shape."""
        micros = operation.value
        if not isinstance(micros, tuple) or not all(
            isinstance(micro, tuple) and len(micro) == 3 and micro[0] in {"r", "w", "append"}
            for micro in micros
        ):
            raise self.unsuitable(operation, "txn takes [[f, key, value], ...], where f is r, w or append")
        return micros

    def _transaction_step(self, operation: Operation) -> Step:
        known = operation.outcome is Outcome.OK
        invoked = self._micro_operations(operation)
        filled = operation.result if known else invoked
        if (
            not isinstance(filled, tuple)
            or not all(isinstance(m, tuple) and len(m) == 3 for m in filled)
            or [m[:2] for m in filled] != [m[:2] for m in invoked]
        ):
            raise self.unsuitable(
                operation, "the ok value must repeat the transaction with its reads filled in"
            )
        steps: list[Step] = []
        for f, _, value in filled:
            if f == "r":
                if known:
                    steps.append(read_action(value).step)
            elif f == "w":
                steps.append(write_action(value).step)
            else:
                steps.append(_concatenate(value, known))

        def step(state: Any) -> Any:
            for micro in steps:
                state = micro(state)
                if state is REFUSED:
                    return REFUSED
            return state

        return step

    def needless(self, operations: Sequence[Operation]) -> set[int]:
        if all(operation.outcome is not Outcome.INFO for operation in operations):
            return set()
        seen = Observations.collect(operations)
        return {
            place
            for place, operation in enumerate(operations)
            if operation.outcome is Outcome.INFO and seen.is_unobserved(operation)
        }

    def goals(self, required: Sequence[Operation], optional: Sequence[Operation]) -> list[Goal | None] | None:
        if any(
            operation.f in {"cas", "txn", "EXEC"} or "XX" in set_options(operation) for operation in optional
        ):
            # These operations can map a value to an unrelated one, so the goals would be unsound.
            return None
        return [goal_of(operation) for operation in required]

    def use(self, operation: Operation) -> Use:
        return use_of(operation)

    def describe(self, operation: Operation) -> str:
        if operation.f.isupper():
            parts = [operation.f, *(show(argument) for argument in arguments_of(operation))]
            if operation.outcome is Outcome.OK:
                return f"{' '.join(parts)} → {show(operation.result)}"
            return f"{' '.join(parts)} (outcome unknown)"
        return super().describe(operation)

    def describe_state(self, state: Any) -> str:
        return "no value" if state is None else show(state)


def _concatenate(tail: Any, known: bool) -> Step:
    """Return the step that appends `tail`. If it cannot be appended, the step refuses an ok (`known`)
    operation.
    """

    def step(state: Any) -> Any:
        if state is None:
            return tail
        if isinstance(state, str) and isinstance(tail, str):
            return state + tail
        return REFUSED if known else state

    return step


def _expect_reply(apply: Apply, reply: Any) -> Step:
    """Return the step of a command that must have produced `reply`."""

    def step(state: Any) -> Any:
        try:
            after, answer = apply(state)
        except ErrorReply:
            return REFUSED
        return after if answer == reply else REFUSED

    return step


def _expect_error(apply: Apply) -> Step:
    """Return the step of a command that must have produced an error reply."""

    def step(state: Any) -> Any:
        try:
            apply(state)
        except ErrorReply:
            return state
        return REFUSED

    return step


def _ignore_reply(apply: Apply) -> Step:
    """Return the step of a command whose reply is unknown."""

    def step(state: Any) -> Any:
        try:
            return apply(state)[0]
        except ErrorReply:
            return state

    return step
