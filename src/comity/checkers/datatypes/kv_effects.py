"""Static analysis of key-value operations: their preconditions, effects and observations.

The results only prune the search. The tests compare the pruned search with one that tries every order.
"""

from collections.abc import Callable, Sequence
from typing import Any, Literal

import msgspec

from comity.checkers.datatypes.base import ANYTHING, Goal, Use
from comity.checkers.datatypes.commands import READ_COMMANDS, as_integer, is_error, text_of
from comity.checkers.datatypes.register import READS, WRITES
from comity.checkers.history import Operation, Outcome

DELETES = frozenset({"delete", "del", "remove"})
INCREMENTS = frozenset({"INCR", "DECR", "INCRBY", "DECRBY"})
APPENDS = frozenset({"append", "APPEND"})
COMMANDS_RETURNING_OLD_VALUE = frozenset({"GET", "GETSET", "GETDEL"})
MAX_SUBSTRING_SEARCH_COST = 2_000_000
"""The limit on indeterminate operations times observed characters; see `Observations.within_budget`."""


def arguments_of(operation: Operation) -> tuple[Any, ...]:
    """Return the arguments of a Redis command as a tuple, whether recorded as a list or as a single value."""
    if operation.value is None:
        return ()
    return operation.value if isinstance(operation.value, tuple) else (operation.value,)


def set_options(operation: Operation) -> set[str]:
    """Return the options of a SET in upper case; empty for any other operation."""
    if operation.f != "SET":
        return set()
    return {option.upper() for option in arguments_of(operation)[1:] if isinstance(option, str)}


def use_of(operation: Operation) -> Use:
    """Return the precondition and effects of a key-value operation; see `DataType.use`."""
    f, result, known = operation.f, operation.result, operation.outcome is Outcome.OK
    if f in READS or (f == "GET" and not is_error(result)):
        return Use(text_of(result) if f == "GET" else result, "nothing")
    if f in WRITES:
        return Use(ANYTHING, "value", operation.value)
    if f in DELETES:
        return Use(ANYTHING, "value", None)
    if f == "append":
        return _use_of_append(operation.value)
    if f == "cas":
        if operation.outcome is Outcome.FAIL:
            return Use(ANYTHING, "nothing")
        return Use(operation.value[0] if known else ANYTHING, "value", operation.value[1])
    if f in {"txn", "EXEC"}:
        return Use(ANYTHING, "test", _always)
    if (known and is_error(result)) or f in READ_COMMANDS:
        return Use(ANYTHING, "nothing")
    arguments = arguments_of(operation)
    if f in INCREMENTS:
        return _use_of_increment(operation)
    if f == "APPEND":
        return _use_of_append(text_of(arguments[0]))
    # The remaining commands write their argument or delete the key, and may return the old value.
    returns_old = f in COMMANDS_RETURNING_OLD_VALUE or "GET" in set_options(operation)
    makes = text_of(arguments[0]) if f in {"SET", "SETNX", "GETSET"} else None
    return Use(text_of(result) if known and returns_old else ANYTHING, "value", makes)


def _use_of_append(tail: Any) -> Use:
    if isinstance(tail, str) and tail:
        return Use(ANYTHING, "ending", tail, "text")
    return Use(ANYTHING, "test", _always)


def _use_of_increment(operation: Operation) -> Use:
    arguments = arguments_of(operation)
    amount = int(arguments[0]) if arguments else 1
    amount = -amount if operation.f.startswith("DECR") else amount
    grows: Literal["", "number"] = "number" if amount > 0 else ""
    if operation.outcome is not Outcome.OK:
        return Use(ANYTHING, "test", _is_number, grows)
    before = operation.result - amount
    # An absent key counts as 0, so a previous value of 0 does not identify a single state.
    return Use(str(before) if before else ANYTHING, "value", str(operation.result), grows)


def _is_number(state: Any) -> bool:
    return as_integer(state) is not None


def goal_of(operation: Operation) -> Goal | None:
    """Return a predicate that is False for states from which the completed `operation` cannot become legal;
    see `DataType.goals`.

    Valid only if no indeterminate operation maps a value to an unrelated one.
    """
    f, result = operation.f, operation.result
    if f in WRITES or f in DELETES:
        return None
    if f in READS:
        return _can_become_value(result)
    if f == "cas" and operation.outcome is Outcome.OK:
        return _can_become_value(operation.value[0])
    if not f.isupper() or f == "EXEC" or is_error(result):
        return _always
    options = set_options(operation)
    if f in COMMANDS_RETURNING_OLD_VALUE or "GET" in options:
        return _can_become_value(text_of(result))
    if f == "SET" and not options & {"NX", "XX"}:
        return None
    if f == "APPEND":
        return _can_reach_length(result - len(text_of(arguments_of(operation)[0]).encode()))
    if f == "STRLEN":
        return _can_reach_length(result)
    if f in INCREMENTS:
        return lambda state: state is None or as_integer(state) is not None
    absent = (
        result == 1
        if f == "SETNX"
        else (result is None) == ("XX" in options)
        if f == "SET"
        else result == 0  # DEL, UNLINK, EXISTS
    )
    return (lambda state: state is None) if absent else _always


def _always(_: Any) -> bool:
    return True


def _can_become_value(value: Any) -> Goal:
    """Return a predicate that accepts every state that equals `value` or could become it through appends and
    increments. It may accept other states too.
    """
    if not isinstance(value, str):
        return lambda state: state is None or state == value

    def goal(state: Any) -> bool:
        return (
            state is None or not isinstance(state, str) or value.startswith(state) or _is_integer_text(state)
        )

    return goal


def _can_reach_length(length: int) -> Goal:
    """Return a predicate that rejects only non-numeric strings longer than `length` bytes, which appends
    cannot shorten.
    """

    def goal(state: Any) -> bool:
        return not isinstance(state, str) or len(state.encode()) <= length or _is_integer_text(state)

    return goal


def _is_integer_text(state: str) -> bool:
    return as_integer(state) is not None


class Observations(msgspec.Struct):
    """Everything that the operations on one key may have observed about its values.

    `within_budget` is False if searching the observed strings for each indeterminate write would cost too
    much. No write then counts as unobserved.
    """

    values: dict[Any, int | float]
    """Maps each value that may have been observed to the last event index at which that can have happened."""
    presence_observed_until: int | float
    """The last event index at which the mere existence or the length of a value may have been observed."""
    has_increments: bool
    has_appends: bool
    """True if any operation appends to the value."""
    within_budget: bool

    @classmethod
    def collect(cls, operations: Sequence[Operation]) -> Observations:
        """Collect the observations of the given operations on one key."""
        seen = cls({}, -1, False, False, True)
        indeterminate = 0
        for operation in operations:
            f = operation.f
            known = operation.outcome is not Outcome.INFO
            until: int | float = float("inf")
            if known and operation.completed is not None:
                until = operation.completed
            indeterminate += not known
            seen.has_increments |= f in INCREMENTS
            seen.has_appends |= f in APPENDS
            if f == "cas":
                seen.add(operation.value[0], until)
                if operation.outcome is Outcome.FAIL:
                    seen.presence_observed_until = max(seen.presence_observed_until, until)
            elif f in {"EXEC", "txn"} or (not known and "XX" in set_options(operation)):
                # The effect of these depends on the current value, whatever their outcome.
                seen.presence_observed_until = float("inf")
            elif known:
                if f in READS or f in COMMANDS_RETURNING_OLD_VALUE or "GET" in set_options(operation):
                    seen.add(_as_stored(operation, operation.result), until)
                if not _observes_only_whole_value(operation):
                    seen.presence_observed_until = max(seen.presence_observed_until, until)
        if seen.has_appends:
            lengths = sum(len(value) for value in seen.values if isinstance(value, str))
            seen.within_budget = indeterminate * (lengths + 1) <= MAX_SUBSTRING_SEARCH_COST
        return seen

    def add(self, value: Any, until: int | float) -> None:
        """Record that `value` may have been observed up to event index `until`."""
        text = _comparable(value)
        self.values[text] = max(self.values.get(text, -1), until)

    def is_unobserved(self, operation: Operation) -> bool:
        """Return True if the value that `operation` writes cannot have been observed after its invocation."""
        left = _written_value(operation)
        if left is None or self.presence_observed_until > operation.invoked or not self.within_budget:
            return False
        text = _comparable(left)
        if self.has_increments and (text == "" or as_integer(text) is not None or self.has_appends):
            return False
        if not self.has_appends:
            return self.values.get(text, -1) < operation.invoked
        if not isinstance(text, str):
            return False
        return not any(
            until > operation.invoked and (not isinstance(value, str) or text in value)
            for value, until in self.values.items()
            if value is not None
        )


_OBSERVES_ONLY_WHOLE_VALUE: dict[str, Callable[[Operation], bool]] = {
    "SET": lambda o: (
        "XX" not in set_options(o)
        and ("NX" not in set_options(o) or "GET" in set_options(o) or o.result is not None)
    ),
    "SETNX": lambda o: bool(o.result == 1),
    "GET": lambda _: True,
    "GETSET": lambda _: True,
    "GETDEL": lambda _: True,
    "DEL": lambda o: bool(o.result == 0),
    "UNLINK": lambda o: bool(o.result == 0),
    "EXISTS": lambda o: bool(o.result == 0),
}


def _observes_only_whole_value(operation: Operation) -> bool:
    """Return True if the operation's result reveals at most a whole value or the key's absence, as opposed to
    only a length or that some value exists.
    """
    if not operation.f.isupper():
        return True
    if is_error(operation.result):
        return False
    test = _OBSERVES_ONLY_WHOLE_VALUE.get(operation.f)
    # Increments observe a number, which `Observations.is_unobserved` accounts for separately.
    return operation.f in INCREMENTS or (test is not None and test(operation))


def _written_value(operation: Operation) -> Any:
    """Return the value that the operation writes or appends if one of its arguments gives it,
    otherwise None.
    """
    if operation.f in WRITES or operation.f == "append":
        return operation.value
    if operation.f == "cas":
        return operation.value[1]
    if operation.f in {"SET", "SETNX", "GETSET", "APPEND"}:
        arguments = arguments_of(operation)
        return _as_stored(operation, arguments[0]) if arguments else None
    return None


def _as_stored(operation: Operation, value: Any) -> Any:
    """Return an argument or a reply as the model sees it: a Redis command turns a number into text."""
    return str(value) if operation.f.isupper() and isinstance(value, int | float) else value


def _comparable(value: Any) -> Any:
    """Return a number as text, the same for equal numbers such as 1 and 1.0, and other values unchanged."""
    if isinstance(value, int) or (isinstance(value, float) and value.is_integer()):
        return str(int(value))
    return str(value) if isinstance(value, float) else value
