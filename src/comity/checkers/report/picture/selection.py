"""Selects the verdict and operations that a picture shows, and how each operation is highlighted."""

import heapq
import itertools
from bisect import bisect_left
from collections.abc import Sequence

from comity.checkers.analysis import Analysis
from comity.checkers.datatypes import TRANSACTION_TYPES, data_type_named
from comity.checkers.errors import CheckerError
from comity.checkers.history import Event, History, Operation, Outcome
from comity.checkers.models import MODELS, SINGLE_OBJECT_MODELS, weaker_than
from comity.checkers.report.picture.labels import READS
from comity.checkers.report.picture.order import order_of
from comity.checkers.semantics import Semantics
from comity.checkers.verdict import Edge, Status, Verdict

MAX_OPERATIONS = 36
"""Maximum operations in a picture. For a longer history, the witness and its neighbours are drawn."""
NEIGHBOURS = 8
"""Number of nearby operations drawn with the witness of a long history."""
WITNESS_TAIL_OPERATIONS = 10
"""Number of operations drawn from the end of a long witness."""
MAX_FAULTS = 6


def primary_violation(analysis: Analysis) -> Verdict | None:
    """Return the first violation of a model that implies no other violated model, or None if there is no
    violation.

    If several incomparable models qualify, the last one in `MODELS` is chosen.
    """
    violations = [verdict for verdict in analysis.verdicts if verdict.status is Status.VIOLATION]
    violated = {verdict.model for verdict in violations if verdict.model in MODELS}
    weakest = [name for name in MODELS if name in violated and not (weaker_than(name) - {name}) & violated]
    return next((v for v in violations if not weakest or v.model == weakest[-1]), None)


class Selection:
    """The part of a history that a picture shows.

    `violation` is True if `verdict` is a violation. `cycle` holds the edges drawn as arrows, `stuck` the
    indices of operations that cannot be ordered, `order` each ordered operation's number, and `faults` the
    visible nemesis events with their indices.
    """

    def __init__(
        self,
        history: History,
        analysis: Analysis | None,
        verdict: Verdict | None,
        title: str,
        semantics: Semantics,
    ) -> None:
        self.history = history
        self.analysis = analysis
        self.verdict = verdict
        self.violation = verdict is not None and verdict.status is Status.VIOLATION
        self.title = title or self._title()
        self.cycle = self._cycle()
        self.stuck = self._stuck()
        self.operations = self._choose_operations()
        self.order = self._order(semantics)
        self.faults = self._faults()

    def _title(self) -> str:
        verdict = self.verdict
        if verdict is not None and self.violation:
            title = f"{verdict.anomaly}: not {verdict.model}" if verdict.anomaly else f"not {verdict.model}"
        elif self.analysis is not None:
            title = self.analysis.established.partition(";")[0]
        else:
            title = f"{verdict.model}: {verdict.status.value}" if verdict is not None else ""
        return title[:1].upper() + title[1:]

    def _cycle(self) -> tuple[Edge, ...]:
        """Return the verdict's cycle, or else that of another verdict about the same operations."""
        if self.verdict is None or self.verdict.cycle or self.analysis is None:
            return self.verdict.cycle if self.verdict is not None else ()
        witness = {o.index for o in self.verdict.witness}
        for other in self.analysis.verdicts:
            if other.cycle and {edge.source.index for edge in other.cycle} == witness:
                return other.cycle
        return ()

    def _stuck(self) -> set[int]:
        """Return the indices of the operations to mark as impossible to order.

        If a violation names none and has no cycle, they are guessed from its witness. For a model in
        `SINGLE_OBJECT_MODELS`, that is the last ok read. For any other model, it is the ok operations,
        provided that the witness also has failed or indeterminate ones.
        """
        verdict = self.verdict
        if verdict is None or not self.violation or self.cycle or verdict.stuck:
            return {o.index for o in verdict.stuck} if verdict is not None else set()
        answered = [o for o in verdict.witness if o.outcome is Outcome.OK]
        if verdict.model in SINGLE_OBJECT_MODELS:
            reads = [o for o in answered if o.f in READS]
            return {max(reads, key=lambda o: o.invoked).index} if reads else set()
        aborted = len(answered) < len(verdict.witness)
        return {o.index for o in answered} if aborted else set()

    def _key_operations(self) -> list[Operation]:
        """Return the operations central to the violation: its cycle, or else the stuck operations, the writes
        that they read, and the end of the witness.
        """
        verdict = self.verdict
        if verdict is None or not self.violation:
            return []
        whole = self.history.operations
        if self.cycle:
            about = [edge.source.index for edge in self.cycle]
        else:
            stuck = [whole[index] for index in self.stuck]
            wanted = {(o.key, o.result) for o in stuck if o.f in READS}
            writes = (o.index for o in verdict.witness if o.f not in READS and (o.key, o.value) in wanted)
            last = [o.index for o in verdict.witness[-WITNESS_TAIL_OPERATIONS:]]
            about = [*self.stuck, *itertools.islice(writes, WITNESS_TAIL_OPERATIONS), *last]
        return [whole[index] for index in list(dict.fromkeys(about))[:MAX_OPERATIONS]]

    def _choose_operations(self) -> list[Operation]:
        if len(self.history) <= MAX_OPERATIONS:
            return list(self.history.operations)
        about = self._key_operations()
        if not about:
            return list(self.history.operations[:MAX_OPERATIONS])
        places = sorted(place for o in about for place in (o.invoked, o.completed) if place is not None)
        keys = {o.key for o in about}
        known = {o.index for o in about}

        def distance(o: Operation) -> tuple[bool, int, int]:
            """Return a sort key that prefers the violation's keys, then operations invoked close to its
            events.
            """
            after = bisect_left(places, o.invoked)
            near = min(abs(place - o.invoked) for place in places[max(0, after - 1) : after + 1])
            return o.key not in keys, near, o.index

        room = min(NEIGHBOURS, MAX_OPERATIONS - len(about))
        others = (o for o in self.history.operations if o.index not in known)
        about.extend(heapq.nsmallest(room, others, key=distance))
        return sorted(about, key=lambda o: o.index)

    def _order(self, semantics: Semantics) -> dict[int, int]:
        """Map operation indices to their 1-based positions in the linearization or the longest
        partial order.
        """
        order: Sequence[Operation] = ()
        if self.cycle:
            return {}
        if self.verdict is not None:
            order = self.verdict.linearization
        elif (
            self._is_linearizable()
            and self.analysis is not None
            and len(self.operations) == len(self.history)
        ):
            try:
                order = order_of(data_type_named(self.analysis.data_type, semantics), self.history)
            except CheckerError:
                # The data type is user-defined, so it cannot be looked up by name.
                order = ()
        return {o.index: number for number, o in enumerate(order, 1)}

    def _is_linearizable(self) -> bool:
        if self.analysis is None or self.analysis.data_type in TRANSACTION_TYPES:
            return False
        return self.analysis.models.get("linearizable") is Status.VALID

    def _faults(self) -> list[tuple[int, Event]]:
        if len(self.operations) < len(self.history):
            first = min(o.invoked for o in self.operations)
            last = max(o.completed or o.invoked for o in self.operations)
        else:
            first, last = 0, self.history.event_count
        return [fault for fault in self.history.faults if first <= fault[0] <= last][:MAX_FAULTS]

    def css_class(self, o: Operation) -> str:
        """Return the operation's CSS class: "stuck", "marked", "aside" or ""."""
        if o.index in self.stuck:
            return "stuck"
        if self.verdict is None or not self.violation:
            return ""
        if self.cycle:
            members = {end.index for edge in self.cycle for end in (edge.source, edge.target)}
            return "marked" if o.index in members else "aside"
        if o.index not in {member.index for member in self.verdict.witness}:
            return "aside"
        return "" if self.verdict.linearization else "marked"

    def pills(self) -> list[tuple[str, str]]:
        """Return the header badges as (text, colour). An entry without a colour is the heading of a group."""
        pills: list[tuple[str, str]] = []
        verdict, analysis = self.verdict, self.analysis
        if verdict is not None and self.violation:
            names = [verdict.anomaly] if verdict.anomaly else []
            if analysis is not None and analysis.data_type in TRANSACTION_TYPES:
                same = {o.index for o in verdict.witness}
                names += [v.anomaly for v in analysis.verdicts if {o.index for o in v.witness} == same]
            names = [name for name in dict.fromkeys(names) if name]
            pills += [("found", ""), *((name, "bad") for name in [*names, f"not {verdict.model}"])]
        if analysis is not None:
            unknown = [name for name, status in analysis.models.items() if status is Status.UNKNOWN]
            pills.append(("strongest model", ""))
            pills += [(name, "good") for name in analysis.strongest] or [("none", "open")]
            pills += [(f"{name} unknown", "open") for name in unknown[:2]]
        elif verdict is not None and not self.violation:
            valid = verdict.status is Status.VALID
            pills.append((f"{verdict.model}{'' if valid else ' unknown'}", "good" if valid else "open"))
        return pills

    def omission_note(self) -> str:
        """Return a note on which operations are drawn, or "" if all are."""
        if len(self.operations) == len(self.history):
            return ""
        about = "the earliest" if self.verdict is None else "the witness and nearby operations"
        return f"{len(self.operations)} of {len(self.history):,} operations: {about}"
