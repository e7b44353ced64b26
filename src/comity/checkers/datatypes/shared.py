"""Sequential specifications of counters, locks, bank accounts, unique IDs, logs and multi-registers."""

from collections.abc import Hashable, Sequence
from typing import Any

from comity.checkers.datatypes.base import REFUSED, DataType
from comity.checkers.datatypes.register import NilRead
from comity.checkers.history import Operation, Outcome, Table

_INCREMENT_OPERATIONS = frozenset({"add", "inc", "incr", "increment"})
_DECREMENTS = frozenset({"dec", "decr", "decrement", "sub"})


class Counter(DataType):
    """A counter with add, inc, dec (each by 1 if no amount is given) and read.

    The result of an ok update may be null, its own argument, or the new value.
    """

    name = "counter"

    def __init__(self, *, initial: Any = 0) -> None:
        self._initial = 0 if initial is None else initial

    def initial(self) -> Any:
        return self._initial

    def observes(self, operation: Operation) -> bool:
        return operation.f == "read"

    def can_fail(self, operation: Operation) -> bool:
        has_reply = operation.f == "read" or operation.result not in (None, operation.value)
        return has_reply and super().can_fail(operation)

    def effect(self, operation: Operation) -> Hashable:
        return (self._delta(operation),)

    def _delta(self, operation: Operation) -> Any:
        value = 1 if operation.value is None else operation.value
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise self.unsuitable(operation, f"{operation.f} takes a number")
        return value if operation.f in _INCREMENT_OPERATIONS else -value

    def step(self, state: Any, operation: Operation) -> Any:
        known = operation.outcome is Outcome.OK
        if operation.f == "read":
            return state if not known or operation.result == state else REFUSED
        if operation.f not in _INCREMENT_OPERATIONS and operation.f not in _DECREMENTS:
            raise self.unsuitable(operation, "a counter supports add, inc, dec and read")
        after = state + self._delta(operation)
        result = operation.result
        if known and result is not None and result not in (operation.value, after):
            return REFUSED
        return after


class Mutex(DataType):
    """A lock with acquire and release. Only the holder may release it.

    An ok acquire may return a fencing token, which must increase from holder to holder (Kleppmann 2016;
    Chubby's sequencers, Burrows 2006).
    """

    name = "mutex"

    def initial(self) -> tuple[Any, Any]:
        return (None, None)

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.process

    def step(self, state: Any, operation: Operation) -> Any:
        holder, token = state
        if operation.f in {"acquire", "lock"}:
            if holder is not None:
                return REFUSED
            new_token = operation.result if operation.outcome is Outcome.OK else None
            if isinstance(new_token, bool) or not isinstance(new_token, int):
                new_token = None
            if new_token is not None and token is not None and new_token <= token:
                return REFUSED
            return (("held", operation.process), token if new_token is None else new_token)
        if operation.f in {"release", "unlock"}:
            return (None, token) if holder == ("held", operation.process) else REFUSED
        raise self.unsuitable(operation, "a mutex supports acquire and release")

    def describe_state(self, state: Any) -> str:
        holder, token = state
        text = "free" if holder is None else f"held by process {holder[1]}"
        return text if token is None else f"{text}, with {token} as the last token"


class Bank(DataType):
    """Jepsen's bank workload: transfer {from, to, amount}, and read of all balances.

    Balances must not be negative unless `negative` is set. `initial` maps accounts to opening balances;
    without it, the first read defines the balances. Accounts match by their text, because JSON writes the
    key 0 as "0".
    """

    name = "bank"

    def __init__(self, *, initial: Any = None, negative: bool = False) -> None:
        self._initial = _balances(initial)
        self._allows_negative = negative

    def initial(self) -> Any:
        return self._initial

    def observes(self, operation: Operation) -> bool:
        return operation.f == "read" and self._initial is not None

    def can_fail(self, operation: Operation) -> bool:
        return operation.f == "read" and super().can_fail(operation)

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def step(self, state: Any, operation: Operation) -> Any:
        known = operation.outcome is Outcome.OK
        if operation.f == "read":
            if not known:
                return state
            balances = _balances(operation.result)
            if balances is None:
                raise self.unsuitable(operation, "a read of a bank must return its balances")
            if not self._allows_negative and any(balance < 0 for _, balance in balances):
                return REFUSED
            return _after_read(state, balances)
        if operation.f != "transfer":
            raise self.unsuitable(operation, "a bank supports transfer and read")
        moved = dict(operation.value) if isinstance(operation.value, Table) else None
        if moved is None or not {"from", "to", "amount"} <= moved.keys():
            raise self.unsuitable(operation, "transfer takes {from, to, amount}")
        return self._transfer(state, _key_text(moved["from"]), _key_text(moved["to"]), moved["amount"], known)

    def _transfer(self, state: Any, source: Any, target: Any, amount: Any, known: bool) -> Any:
        """Return the state after a transfer. While the balances are unknown, the state is ("moved", net
        change by account).
        """
        if state is None or (state and state[0] == "moved"):
            moves = dict(state[1]) if state else {}
            moves[source] = moves.get(source, 0) - amount
            moves[target] = moves.get(target, 0) + amount
            return ("moved", _canonical(moves))
        balances = dict(state)
        if source not in balances or target not in balances:
            return REFUSED if known else state
        if balances[source] < amount and not self._allows_negative:
            return REFUSED if known else state
        balances[source] -= amount
        balances[target] += amount
        return _canonical(balances)


def _after_read(state: Any, balances: tuple[tuple[Any, Any], ...]) -> Any:
    """Return the state after a read of `balances`. If the balances were still unknown, the read
    defines them.
    """
    if state is None or (state and state[0] == "moved"):
        return balances
    return state if state == balances else REFUSED


def _balances(value: Any) -> tuple[tuple[Any, Any], ...] | None:
    if isinstance(value, Table | dict):
        return _canonical({_key_text(account): balance for account, balance in dict(value).items()})
    return None


def _key_text(key: Any) -> str:
    """Return a key as a JSON object would have it. Equal numbers, such as 1 and 1.0, have the same text."""
    return str(int(key) if isinstance(key, float) and key.is_integer() else key)


def _canonical(balances: dict[Any, Any]) -> tuple[tuple[Any, Any], ...]:
    """Return the balances as sorted (account, balance) pairs, which can be hashed and compared."""
    return tuple(sorted(balances.items()))


class UniqueIds(DataType):
    """An ID generator whose `generate` never returns the same ID twice. Operation order is irrelevant."""

    name = "unique-ids"

    def initial(self) -> bool:
        return True

    def split(self, operation: Operation) -> Hashable:
        return operation.key, operation.result if operation.outcome is Outcome.OK else None

    def counts(self, operation: Operation) -> bool:
        return operation.outcome is Outcome.OK

    def step(self, state: Any, operation: Operation) -> Any:
        if operation.f != "generate":
            raise self.unsuitable(operation, "unique-ids supports only generate")
        return False if state else REFUSED


class Kafka(DataType):
    """A Kafka-style append-only log per key, with send [key, value] and poll.

    A send returns its offset or [key, [offset, value]]. A poll returns a map from keys to lists of [offset,
    value]. Offsets increase. An offset is known once an ok send has returned it. A poll must return the sent
    value at each known offset, and must not skip a known offset between the first and last ones it returns.
    Values at other offsets are not checked.
    """

    name = "kafka"

    def initial(self) -> Any:
        return ()

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def observes(self, operation: Operation) -> bool:
        return operation.f in {"assign", "subscribe", "crash"}

    def counts(self, operation: Operation) -> bool:
        return operation.f not in {"assign", "subscribe", "crash"} and super().counts(operation)

    def step(self, state: Any, operation: Operation) -> Any:
        log = {key: dict(entries) for key, entries in state}
        if operation.f == "send":
            sent = self._sent_entry(operation)
            if sent is None:
                return state
            key, offset, value = sent
            entries = log.setdefault(key, {})
            if offset in entries and entries[offset] != value:
                return REFUSED
            if any(known >= offset for known in entries):
                return REFUSED
            entries[offset] = value
        elif operation.f == "poll":
            return state if self._poll_matches_log(log, operation) else REFUSED
        else:
            raise self.unsuitable(operation, "kafka supports send and poll")
        return tuple((key, tuple(sorted(entries.items()))) for key, entries in sorted(log.items()))

    def _sent_entry(self, operation: Operation) -> tuple[Any, int, Any] | None:
        """Return the (key, offset, value) that an ok send appended, or None if the send was not ok."""
        if operation.outcome is not Outcome.OK:
            return None
        argument, result = operation.value, operation.result
        key, value = (
            argument if isinstance(argument, tuple) and len(argument) == 2 else (operation.key, argument)
        )
        if isinstance(result, int):
            return str(key), result, value
        if (
            isinstance(result, tuple)
            and len(result) == 2
            and isinstance(result[1], tuple)
            and len(result[1]) == 2
        ):
            return str(result[0]), result[1][0], result[1][1]
        raise self.unsuitable(operation, "an ok send must return its offset or [key, [offset, value]]")

    def _poll_matches_log(self, log: dict[Any, dict[int, Any]], operation: Operation) -> bool:
        if operation.outcome is not Outcome.OK or operation.result is None:
            return True
        if not isinstance(operation.result, Table):
            raise self.unsuitable(operation, "an ok poll must return {key: [[offset, value], ...]}")
        for key, pairs in operation.result:
            entries = log.get(str(key), {})
            offsets = [offset for offset, _ in pairs]
            if offsets != sorted(set(offsets)):
                return False
            if any(entries.get(offset, value) != value for offset, value in pairs):
                return False
            if offsets and any(
                offsets[0] < known < offsets[-1] and known not in offsets for known in entries
            ):
                return False
        return True


class MultiRegister(DataType):
    """Several registers accessed atomically by txn [[read|write, key, value], ...].

    `initial` is the value of every register, or a `Table` of values by key. See `Register` for `nil_read`.
    """

    name = "multi-register"

    def __init__(self, *, initial: Any = None, nil_read: NilRead = "initial") -> None:
        self._default_initial = None if isinstance(initial, Table) else initial
        self._initial_by_key = dict(initial) if isinstance(initial, Table) else {}
        self._nil_is_wildcard = nil_read == "wildcard"

    def initial(self) -> tuple[tuple[Any, Any], ...]:
        return ()

    def split(self, operation: Operation) -> Hashable:
        return None

    def _steps(self, operation: Operation) -> tuple[tuple[str, Any, Any], ...]:
        """Return the operation's (f, key, value) steps, with the values read if it is ok."""
        steps = operation.result if operation.outcome is Outcome.OK else operation.value
        if operation.f in {"read", "write"} and operation.key is not None:
            return ((operation.f, operation.key, steps),)
        if not isinstance(steps, tuple) or not all(
            isinstance(step, tuple) and len(step) == 3 and step[0] in {"read", "write", "r", "w"}
            for step in steps
        ):
            raise self.unsuitable(operation, "a multi-register supports txn [[read|write, key, value], ...]")
        return steps

    def observes(self, operation: Operation) -> bool:
        return all(step[0] in {"read", "r"} for step in self._steps(operation))

    def can_fail(self, operation: Operation) -> bool:
        return super().can_fail(operation) and any(
            f in {"read", "r"} and not (value is None and self._nil_is_wildcard)
            for f, _, value in self._steps(operation)
        )

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def step(self, state: Any, operation: Operation) -> Any:
        known = operation.outcome is Outcome.OK
        registers = dict(state)
        for f, key, value in self._steps(operation):
            if f in {"write", "w"}:
                registers[key] = value
            elif (
                known
                and not (value is None and self._nil_is_wildcard)
                and self._value_of(registers, key) != value
            ):
                return REFUSED
        return tuple(sorted(registers.items(), key=lambda pair: str(pair[0])))

    def _value_of(self, registers: dict[Any, Any], key: Any) -> Any:
        if key in registers:
            return registers[key]
        initial = self._initial_by_key
        return initial.get(key if key in initial else _key_text(key), self._default_initial)

    def needless(self, operations: Sequence[Operation]) -> set[int]:
        read = {
            (step[1], step[2])
            for o in operations
            if o.outcome is Outcome.OK
            for step in self._steps(o)
            if step[0] in {"read", "r"}
        }
        return {
            place
            for place, o in enumerate(operations)
            if o.outcome is Outcome.INFO
            and all(step[0] in {"read", "r"} or (step[1], step[2]) not in read for step in self._steps(o))
        }
