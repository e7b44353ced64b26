"""Brute-force reference checkers for the register consistency models.

They follow the definitions literally and share only the history type with the real checkers.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, combinations
from typing import Any

from comity.checkers import History, Operation, Outcome

Pairs = set[tuple[int, int]]


class Execution:
    """One choice of which writes of unknown outcome took effect.

    `so` is session order, `rf` is the reads-from relation, and `causality` is their transitive closure.
    """

    def __init__(self, operations: Sequence[Operation], history: History) -> None:
        self.history = history
        self.operations = list(operations)
        self.by_index = {o.index: o for o in operations}
        self.writes = [o for o in operations if o.f == "write"]
        self.reads = [o for o in operations if o.f == "read"]
        self.so: Pairs = {
            (a.index, b.index)
            for a in operations
            for b in operations
            if a.process == b.process and a.invoked < b.invoked and a.outcome is Outcome.OK
        }
        self.rf: dict[int, int] = {}
        self.from_thin_air = False
        for read in self.reads:
            sources = [w.index for w in self.writes if w.key == read.key and w.value == read.result]
            if sources:
                self.rf[read.index] = sources[0]
            elif read.result is not None:
                self.from_thin_air = True
        self.causality = transitive_closure(self.so | {(write, read) for read, write in self.rf.items()})

    def is_well_formed(self) -> bool:
        return not self.from_thin_air and all(a != b for a, b in self.causality)

    def processes(self) -> list[Any]:
        return list(dict.fromkeys(o.process for o in self.operations))

    def has_valid_order(self, members: Iterable[Operation], before: Pairs) -> bool:
        """Return True if some order of `members` respects `before` and has every read return the latest
        write.
        """
        members = list(members)
        inside = {o.index for o in members}
        first: dict[int, set[int]] = {index: set() for index in inside}
        for a, b in before:
            if a in inside and b in inside:
                first[b].add(a)
        dead: set[tuple[frozenset[int], frozenset[tuple[Any, Any]]]] = set()

        def extend(left: frozenset[int], values: dict[Any, Any]) -> bool:
            if not left:
                return True
            state = (left, frozenset(values.items()))
            if state in dead:
                return False
            for index in left:
                if first[index] & left:
                    continue
                o = self.by_index[index]
                if o.f == "read":
                    if values.get(o.key) == o.result and extend(left - {index}, values):
                        return True
                elif extend(left - {index}, {**values, o.key: o.value}):
                    return True
            dead.add(state)
            return False

        return extend(frozenset(inside), {})

    def of(self, process: Any) -> list[Operation]:
        return [o for o in self.operations if o.process == process]


def transitive_closure(pairs: Pairs) -> Pairs:
    """Return the transitive closure of `pairs`."""
    result = set(pairs)
    while True:
        more = {(a, d) for a, b in result for c, d in result if b == c} - result
        if not more:
            return result
        result |= more


def linearizable(execution: Execution) -> bool:
    real_time = {
        (a.index, b.index)
        for a in execution.operations
        for b in execution.operations
        if a.outcome is Outcome.OK and a.completed is not None and a.completed < b.invoked
    }
    return execution.has_valid_order(execution.operations, real_time)


def sequential(execution: Execution) -> bool:
    return execution.has_valid_order(execution.operations, execution.so)


def causal(execution: Execution) -> bool:
    return execution.is_well_formed() and all(
        execution.has_valid_order(
            {o.index: o for o in [*execution.of(p), *execution.writes]}.values(), execution.causality
        )
        for p in execution.processes()
    )


def pram(execution: Execution) -> bool:
    return execution.is_well_formed() and all(
        execution.has_valid_order(
            {o.index: o for o in [*execution.of(p), *execution.writes]}.values(),
            transitive_closure(execution.so),
        )
        for p in execution.processes()
    )


def causal_convergence(execution: Execution) -> bool:
    if not execution.is_well_formed():
        return False
    past = {
        read.index: [
            w for w in execution.writes if w.key == read.key and (w.index, read.index) in execution.causality
        ]
        for read in execution.reads
    }

    def explains(order: Sequence[int]) -> bool:
        place = {index: number for number, index in enumerate(order)}
        for read in execution.reads:
            seen = past[read.index]
            latest = max(seen, key=lambda w: place[w.index]).value if seen else None
            if latest != read.result:
                return False
        return True

    return any(explains(order) for order in orders([w.index for w in execution.writes], execution.causality))


def orders(indices: Sequence[int], before: Pairs) -> Iterator[list[int]]:
    """Yield every permutation of `indices` that respects `before`."""
    if not indices:
        yield []
    for index in indices:
        if not any((other, index) in before for other in indices if other != index):
            for rest in orders([other for other in indices if other != index], before):
                yield [index, *rest]


def read_your_writes(execution: Execution) -> bool:
    def has_view(process: Any) -> bool:
        own = execution.of(process)
        kept = {
            (a.index, b.index)
            for a in own
            for b in own
            if (a.index, b.index) in execution.so and a.f == "write"
        }
        return execution.has_valid_order({o.index: o for o in [*own, *execution.writes]}.values(), kept)

    return execution.is_well_formed() and all(has_view(p) for p in execution.processes())


def monotonic_reads(execution: Execution) -> bool:
    def has_view(process: Any) -> bool:
        reads = [o for o in execution.of(process) if o.f == "read"]
        kept = {
            (a, b)
            for a, b in execution.so
            if {execution.by_index[a].f, execution.by_index[b].f} == {"read"}
            or (
                execution.by_index[a].f == execution.by_index[b].f == "write"
                and execution.by_index[a].key == execution.by_index[b].key
            )
        }
        return execution.has_valid_order([*reads, *execution.writes], kept)

    return execution.is_well_formed() and all(has_view(p) for p in execution.processes())


def observable(execution: Execution, follows: Pairs, older: Pairs) -> bool:
    """Return True if no process reads a value older than a write that it must already have seen.

    Suppose a process reads w2, which follows w1. Its later reads of w1's key may return neither nil nor a
    write older than w1, and its later reads of w2's key no write older than w2.
    """
    if not execution.is_well_formed():
        return False
    for first in execution.reads:
        if first.index not in execution.rf:
            continue
        w2 = execution.by_index[execution.rf[first.index]]
        for later in execution.reads:
            if (first.index, later.index) not in execution.so:
                continue
            source = execution.rf.get(later.index)
            for w1 in execution.writes:
                replaced = source is None or (source, w1.index) in older
                if (w1.index, w2.index) in follows and w1.key == later.key and replaced:
                    return False
            if later.key == w2.key and (source, w2.index) in older:
                return False
    return True


def monotonic_writes(execution: Execution) -> bool:
    follows = {
        (a, b) for a, b in execution.so if execution.by_index[a].f == execution.by_index[b].f == "write"
    }
    return observable(execution, follows, execution.so)


def writes_follow_reads(execution: Execution) -> bool:
    direct = {
        (execution.rf[read], write)
        for read, write in execution.so
        if read in execution.rf and execution.by_index[write].f == "write"
    }
    follows = transitive_closure(direct)
    return observable(execution, follows, follows | execution.so)


def eventual(execution: Execution) -> bool:
    if not execution.is_well_formed():
        return False
    marks = [place for place, event in execution.history.faults if event.f == "quiesce"]
    if not marks:
        return True
    final: dict[Any, dict[Any, Any]] = {}
    for read in execution.reads:
        if read.invoked > marks[-1]:
            final.setdefault(read.key, {})[read.process] = read.result
    written = {
        o.key
        for o in execution.history.operations
        if o.f == "write" and o.outcome == "ok" and o.completed < marks[-1]
    }
    return all(
        len(set(results.values())) == 1 and not (key in written and None in results.values())
        for key, results in final.items()
    )


MODELS: dict[str, Callable[[Execution], bool]] = {
    "linearizable": linearizable,
    "sequential": sequential,
    "causal": causal,
    "causal-convergence": causal_convergence,
    "pram": pram,
    "read-your-writes": read_your_writes,
    "monotonic-reads": monotonic_reads,
    "monotonic-writes": monotonic_writes,
    "writes-follow-reads": writes_follow_reads,
    "eventual": eventual,
}


@lru_cache(maxsize=1)  # Tests ask about one history for each model in turn.
def executions(history: History) -> list[Execution]:
    """Return an execution for each subset of the writes of unknown outcome. Unanswered reads are ignored."""
    sure = [o for o in history.operations if o.outcome is Outcome.OK]
    maybe = [o for o in history.operations if o.outcome is Outcome.INFO and o.f == "write"]
    subsets = chain.from_iterable(combinations(maybe, size) for size in range(len(maybe) + 1))
    return [Execution(sorted([*sure, *happened], key=lambda o: o.index), history) for happened in subsets]


def holds(history: History, model: str) -> bool:
    """Return True if some execution of `history` satisfies `model`."""
    return any(MODELS[model](execution) for execution in executions(history))
