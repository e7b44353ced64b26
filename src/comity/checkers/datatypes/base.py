"""The `DataType` interface, which you implement to check a type of your own.

A data type is the sequential specification of one object. A minimal one defines `name`, `initial` and `step`:

    class Counter(DataType):
        name = "counter"

        def initial(self) -> int:
            return 0

        def step(self, state: int, operation: Operation) -> int | Refused:
            if operation.f == "add":
                return state + operation.value
            known = operation.outcome is Outcome.OK
            return state if not known or operation.result == state else REFUSED

        def observes(self, operation: Operation) -> bool:
            return operation.f == "read"

States and results are compared with == and must be hashable and immutable. A nondeterministic type uses a
frozenset of its possible states as its state.
"""

import abc
import enum
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec

from comity.checkers.errors import UnsuitableHistory
from comity.checkers.history import Operation, Outcome, thaw


class Refused(enum.Enum):
    """The type of `REFUSED`."""

    REFUSED = "refused"

    def __bool__(self) -> bool:
        return False


REFUSED: Final = Refused.REFUSED
"""Returned by `step` if the operation cannot produce its recorded result in that state (Knossos:
inconsistent).
"""

Step = Callable[[Any], Any]
"""The transition function of one operation: maps a state to the next state or `REFUSED`."""


Goal = Callable[[Any], bool]
"""A predicate that is False for states from which an operation cannot become legal; see `DataType.goals`."""


class Anything(enum.Enum):
    """The type of `ANYTHING`."""

    ANYTHING = "anything"
    """The value of `Use.needs` for an operation that may be legal in several states."""


ANYTHING: Final = Anything.ANYTHING


class Use(NamedTuple):
    """The state that an operation requires and the states that it can produce, used to prune the
    linearizability search.
    """

    needs: Any
    """The only state in which the operation is legal, or `ANYTHING` if there may be several."""
    kind: Literal["value", "ending", "test", "nothing"]
    """How to interpret `makes`."""
    makes: Any = None
    """The states the operation can produce if it changes the state. Depending on `kind`, this is the exact
    state ("value"), a suffix of the string ("ending"), a predicate on states ("test"), or unused ("nothing").
    """
    grows: Literal["", "text", "number"] = ""
    """"text" if the operation only appends, "number" if it only increases a number, otherwise ""."""


class RegisterView(NamedTuple):
    """An operation viewed as a plain read or write of one value, for the register-specific algorithms."""

    writes: bool
    value: Any


class Action(msgspec.Struct, frozen=True, gc=False):
    """An operation precompiled for the linearizability search."""

    step: Step
    """The operation's transition function."""
    observes: bool
    """True if the operation is read-only; see `DataType.observes`."""
    view: RegisterView | None = None
    """Set if the operation is a plain read or write."""
    appends: str | None = None
    """The appended string, if the operation is an append whose result reveals nothing about the state."""


class DataType(abc.ABC):
    """The sequential specification of an object.

    Only the abstract methods are required. The others speed up the check or improve its explanations.
    """

    name: str

    @abc.abstractmethod
    def initial(self) -> Any:
        """Return the state before any operation."""

    @abc.abstractmethod
    def step(self, state: Any, operation: Operation) -> Any:
        """Return the state after applying `operation` to `state`, or `REFUSED`.

        Refuse an ok operation if it could not have returned its result. An indeterminate operation has no
        result to compare: return the state it produces, or `state` itself if it has no effect.
        """

    def split(self, operation: Operation) -> Hashable:
        """Return the key of the object that the operation acts on.

        Objects are checked independently, which is sound for linearizability (Herlihy & Wing 1990, locality)
        and keeps the search tractable.
        """
        key: Hashable = operation.key
        return key

    def observes(self, operation: Operation) -> bool:
        """Return True if the operation, given its recorded result, never changes the state.

        Examples are a read and a failed compare-and-set. Returning False is always correct, only slower.
        """
        return False

    def counts(self, operation: Operation) -> bool:
        """Return True if the operation is relevant to the check. By default, failed operations and
        indeterminate reads are not.
        """
        if operation.outcome is Outcome.FAIL:
            return False
        return operation.outcome is Outcome.OK or not self.observes(operation)

    def can_fail(self, operation: Operation) -> bool:
        """Return True if the operation's outcome could contradict the type, as a read's can and a plain
        write's cannot. A history without such an operation is untested.
        """
        return operation.outcome is not Outcome.INFO and self.counts(operation)

    def effect(self, operation: Operation) -> Hashable:
        """Return a key that is equal for operations with the same effect. By default each operation is
        distinct.

        Of several indeterminate operations with the same effect, the search need only try the earliest.
        """
        return operation.index

    def action(self, operation: Operation) -> Action:
        """Precompile the operation for the search. Raises `UnsuitableHistory` if the type does not support
        it.
        """
        return Action(lambda state: self.step(state, operation), self.observes(operation))

    def needless(self, operations: Sequence[Operation]) -> set[int]:
        """Return the positions in `operations` of indeterminate operations whose effect cannot have been
        observed.

        All the operations act on one object. Every valid order must stay valid without the returned ones.
        """
        return set()

    def goals(self, required: Sequence[Operation], optional: Sequence[Operation]) -> list[Goal | None] | None:
        """Return predicates with which the linearizability search decides whether an indeterminate
        (`optional`) operation is worth trying.

        The list has one entry per `required` operation, that is, one with a known outcome. Its predicate may
        return False for a state only if the operation is illegal in that state and in every state reachable
        from it through optional operations that do not overwrite the whole state. The entry is None if the
        operation is legal in every state and always produces the same one. Return None instead of a list to
        disable this pruning.
        """
        return None

    def use(self, operation: Operation) -> Use | None:
        """Return the state that the operation requires and the states that it can produce, or None to search
        without lookahead pruning.
        """
        return None

    def describe(self, operation: Operation) -> str:
        """Return a short description of the operation, without its process: `write 4`, `read → 4`."""
        parts = [operation.f]
        if operation.value is not None:
            parts.append(show(operation.value))
        if operation.outcome is Outcome.INFO:
            parts.append("(outcome unknown)")
        elif operation.result is not None and operation.result != operation.value:
            parts.append(f"→ {show(operation.result)}")
        return " ".join(parts)

    def describe_state(self, state: Any) -> str:
        """Return a short description of a state."""
        return show(state)

    def unsuitable(self, operation: Operation, reason: str) -> UnsuitableHistory:
        """Return the error that explains why this type cannot check `operation`."""
        return UnsuitableHistory(
            f"{self.name}: operation {operation.f!r} of process {operation.process} "
            f"(event {operation.invoked}): {reason}"
        )


SHOWN_CHARACTERS = 60
"""The length above which `show` abbreviates a value."""


def show(value: Any) -> str:
    """Format a value for explanations: abbreviated, JSON-like, and "nothing" for None."""
    if value is None:
        return "nothing"
    text = repr(thaw(value))
    if len(text) <= SHOWN_CHARACTERS:
        return text
    half = SHOWN_CHARACTERS // 2
    return f"{text[:half]}…{text[-half:]}"
