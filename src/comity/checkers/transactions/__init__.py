"""An Elle-style transaction checker: finds anomalies and decides which isolation levels a history satisfies.

Based on Adya 1999 and Alvaro & Kingsbury 2020 (Elle); the levels are defined in
docs/reference/consistency-models.md. For list-append, reads reveal the version order. For registers it is
only partly known, so possible version orders are searched; a model is unknown if that search hits a limit.
"""

from collections.abc import Callable, Hashable

import msgspec

from comity.checkers.datatypes.base import show
from comity.checkers.errors import UnsuitableHistory
from comity.checkers.history import History, Operation
from comity.checkers.models import TRANSACTIONAL_MODELS, violated_by, weaker_than
from comity.checkers.semantics import Semantics
from comity.checkers.transactions.append import append_facts
from comity.checkers.transactions.cycles import Cycle, find_cycles, has_cycle, has_g_nonadjacent, has_g_single
from comity.checkers.transactions.decision import MILDEST_ANOMALY, decide
from comity.checkers.transactions.facts import (
    Finding,
    HistoryFacts,
    dirty_writes,
    find_fractured_read,
    find_g_cursor,
)
from comity.checkers.transactions.graph import EDGE_KIND_NAMES, PROCESS, REAL_TIME, RW, WR, WW, Graph
from comity.checkers.transactions.orders import LimitReached, Step
from comity.checkers.transactions.register import RegisterFacts, register_facts
from comity.checkers.verdict import Edge, Limits, Status, Verdict

__all__ = ["MODELS_VIOLATED_BY_ANOMALY", "Findings", "breaks", "check"]

MAX_FINDINGS_PER_ANOMALY = 20
"""Maximum number of findings reported per anomaly type."""

MODELS_VIOLATED_BY_ANOMALY: dict[str, tuple[str, ...]] = {
    "garbage-read": ("read-uncommitted",),
    "duplicate-elements": ("read-uncommitted",),
    "cyclic-versions": ("read-uncommitted",),
    "G0": ("read-committed",),
    "incompatible-order": ("read-committed",),
    "dirty-update": ("read-committed",),
    "future-read": ("read-committed", "read-atomic"),
    "G1a": ("read-committed",),
    "G1b": ("read-committed",),
    "G1c": ("read-committed",),
    "lost-update": ("cursor-stability", "parallel-snapshot-isolation", "repeatable-read"),
    "vanishing-transaction": ("monotonic-atomic-view",),
    "fractured-read": ("read-atomic", "repeatable-read"),
    "internal": ("read-uncommitted",),
    "G-single": ("parallel-snapshot-isolation", "repeatable-read"),
    "G-nonadjacent": ("snapshot-isolation", "repeatable-read"),
    "long-fork": ("snapshot-isolation", "repeatable-read"),
    "write-skew": ("repeatable-read",),
    "G2-item": ("repeatable-read",),
    "G0-process": ("strong-session-snapshot-isolation",),
    "G1c-process": ("strong-session-snapshot-isolation",),
    "G-single-process": ("strong-session-snapshot-isolation",),
    "G-nonadjacent-process": ("strong-session-snapshot-isolation",),
    "G2-item-process": ("strong-session-serializable",),
    "G0-realtime": ("strong-snapshot-isolation",),
    "G1c-realtime": ("strong-snapshot-isolation",),
    "G-single-realtime": ("strong-snapshot-isolation",),
    "G-nonadjacent-realtime": ("strong-snapshot-isolation",),
    "G2-item-realtime": ("strict-serializable",),
}
"""Maps each anomaly to the weakest models that forbid it; stronger models forbid it too. G0 among
transactions known to have committed also violates read uncommitted (see `dirty_writes`).
"""

_DEPENDENCY_KINDS = WW | WR | RW


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """The status of each isolation level, and the anomalies found, non-cycle anomalies first."""

    models: dict[str, Status]
    anomalies: tuple[Verdict, ...]
    statistics: dict[str, int | str]


class _TimeUp(LimitReached):
    """The deadline has passed. Violations found before it are still reported."""


def check(
    history: History,
    data_type: str,
    limits: Limits,
    deadline_ns: int | None = None,
    semantics: Semantics | None = None,
) -> Findings:
    """Check a "list-append" or "rw-register" history. Raises `UnsuitableHistory` if it is malformed for that
    type.
    """
    return _Check(history, data_type, limits, deadline_ns, semantics or Semantics()).run()


class _Check:
    """One check of a transactional history against all isolation levels."""

    def __init__(
        self,
        history: History,
        data_type: str,
        limits: Limits,
        deadline_ns: int | None,
        semantics: Semantics,
    ) -> None:
        self.history = history
        self.data_type = data_type
        self.limits = limits
        self.deadline_ns = deadline_ns
        self.semantics = semantics
        self.anomalies: list[Verdict] = []
        self.violated_models: set[str] = set()
        self.limit_reached = ""
        """The name of the limit that cut the check short, or ""."""

    def check_deadline(self) -> None:
        """Raise `_TimeUp` if the deadline has passed."""
        if self.deadline_ns is not None and self.limits.clock_ns() >= self.deadline_ns:
            raise _TimeUp("time")

    def run(self) -> Findings:
        facts: HistoryFacts
        if self.data_type == "list-append":
            facts = append_facts(self.history)
        elif self.data_type == "rw-register":
            facts = register_facts(self.history, self.semantics.initial)
        else:
            raise UnsuitableHistory(f"{self.data_type} is not a transactional data type")
        statuses: dict[str, Status] = {}
        edges = 0
        try:
            self.check_deadline()
            self._report_non_cycle_anomalies(facts)
            graph = facts.graph()
            edges = sum(map(len, graph.out_edges))
            self.check_deadline()
            self._report_cycles(facts, graph)
            self.check_deadline()
            self._decide(facts, graph, statuses)
        except (_TimeUp, OverflowError) as error:
            self.limit_reached = "time limit" if isinstance(error, _TimeUp) else str(error)
        for model in violated_by(self.violated_models):
            if model in TRANSACTIONAL_MODELS:
                statuses[model] = Status.VIOLATION
        left = Status.UNKNOWN if self.limit_reached else Status.VALID
        return Findings(
            models={model: statuses.get(model, left) for model in TRANSACTIONAL_MODELS},
            anomalies=tuple(self.anomalies),
            statistics={
                "transactions": len(facts.all),
                "edges": edges,
                **({"limit": self.limit_reached} if self.limit_reached else {}),
            },
        )

    # -- anomalies

    def _report_non_cycle_anomalies(self, facts: HistoryFacts) -> None:
        """Report the non-cycle anomalies."""
        findings = list(facts.findings)
        if not any(finding.anomaly == "lost-update" for finding in findings):
            found = find_g_cursor(facts)
            findings.extend([found] if found is not None else [])
        found = find_fractured_read(facts, False)
        if found is not None:
            worse = find_fractured_read(facts, True)
            findings.extend([found] if worse is None else [worse, found])
        counts: dict[str, int] = {}
        for finding in findings:
            counts[finding.anomaly] = counts.get(finding.anomaly, 0) + 1
            if counts[finding.anomaly] <= MAX_FINDINGS_PER_ANOMALY:
                self.anomalies.append(self._from_finding(finding))

    def _from_finding(self, finding: Finding) -> Verdict:
        models = finding.violated_models or MODELS_VIOLATED_BY_ANOMALY[finding.anomaly]
        self.violated_models.update(models)
        return Verdict(
            status=Status.VIOLATION,
            model=models[0],
            data_type=self.data_type,
            key=finding.key,
            operations=len(self.history),
            explanation=f"{finding.anomaly}: {finding.explanation}.",
            witness=_by_invocation([t.operation for t in finding.transactions]),
            anomaly=finding.anomaly,
        )

    def _report_cycles(self, facts: HistoryFacts, graph: Graph) -> None:
        names = {verdict.anomaly for verdict in self.anomalies}
        for name, cycle in find_cycles(graph):
            for shown in dict.fromkeys((name, *_specific_names(name, cycle, graph))):
                self.violated_models.update(MODELS_VIOLATED_BY_ANOMALY[shown])
                if shown not in names:
                    names.add(shown)
                    self.anomalies.append(self._from_cycle(shown, cycle, facts, graph))
            self.check_deadline()
        if "G0" in names and not any(v.model == "read-uncommitted" for v in self.anomalies):
            sure = dirty_writes(facts)
            for name, cycle in find_cycles(sure):
                self.anomalies.append(self._from_cycle(name, cycle, facts, sure))

    def _from_cycle(self, name: str, cycle: Cycle, facts: HistoryFacts, graph: Graph) -> Verdict:
        edges = []
        places = cycle.places
        for place, kind in enumerate(cycle.kinds):
            source, target = places[place], places[(place + 1) % len(places)]
            edges.append(_edge(facts, graph, source, target, kind))
        explanation = "; ".join(edge.reason for edge in edges)
        dirty = name == "G0" and all(
            facts.all[place].is_acknowledged and edge.key not in facts.unorderable_keys
            for place, edge in zip(places, edges, strict=True)
        )
        return Verdict(
            status=Status.VIOLATION,
            model="read-uncommitted" if dirty else MODELS_VIOLATED_BY_ANOMALY[name][0],
            data_type=self.data_type,
            key=next((edge.key for edge in edges if edge.key is not None), None),
            operations=len(self.history),
            explanation=f"{name}: these dependencies form a cycle: {explanation}.",
            witness=_by_invocation([facts.all[place].operation for place in places]),
            anomaly=name,
            cycle=tuple(edges),
        )

    # -- models

    def _decide(self, facts: HistoryFacts, graph: Graph, statuses: dict[str, Status]) -> None:
        """Decide the models that the anomalies found so far do not rule out."""
        broken = _broken_models(facts, graph)
        self.violated_models.update(broken)
        left = set(TRANSACTIONAL_MODELS) - violated_by(self.violated_models)
        certain = not isinstance(facts, RegisterFacts) and all(
            len(t) < 2 for t in facts.unordered_versions.values()
        )
        if not left or certain or not (self.anomalies or isinstance(facts, RegisterFacts)):
            return
        decision = decide(facts, graph, frozenset(left), self.check_deadline)
        self.limit_reached = decision.limit
        statuses.update(dict.fromkeys(decision.valid, Status.VALID))
        for model, steps in decision.cycles.items():
            if not any(broken in decision.cycles for broken in weaker_than(model) - {model}):
                self.anomalies.append(self._from_steps(model, steps, facts, graph))
        self.violated_models.update(decision.violated)

    def _from_steps(self, model: str, steps: list[Step], facts: HistoryFacts, graph: Graph) -> Verdict:
        """Build the verdict for a model that no version order satisfies, showing the cycle of one
        such order.
        """
        name = MILDEST_ANOMALY[model]
        edges = tuple(_edge(facts, graph, *step) for step in steps)
        explanation = "; ".join(edge.reason for edge in edges)
        return Verdict(
            status=Status.VIOLATION,
            model=model,
            data_type=self.data_type,
            key=next((edge.key for edge in edges if edge.key is not None), None),
            operations=len(self.history),
            explanation=(
                f"{name}: no version order satisfies {model}. One order has this cycle: {explanation}."
            ),
            witness=_by_invocation([facts.all[place].operation for step in steps for place in step[:2]]),
            anomaly=name,
            cycle=edges,
        )


def _broken_models(facts: HistoryFacts, graph: Graph) -> frozenset[str]:
    """Return the models violated by cycles among the certain dependencies."""
    broken: set[str] = set()
    if has_cycle(graph, _DEPENDENCY_KINDS | PROCESS | REAL_TIME):
        if has_cycle(dirty_writes(facts), WW):
            broken.add("read-uncommitted")
        if has_cycle(graph, WW | WR):
            broken.add("read-committed")
        tests: tuple[tuple[str, Callable[[], bool]], ...] = (
            ("parallel-snapshot-isolation", lambda: has_g_single(graph, 0)),
            ("snapshot-isolation", lambda: has_g_nonadjacent(graph, 0)),
            ("strong-session-snapshot-isolation", lambda: has_g_nonadjacent(graph, PROCESS)),
            ("strong-snapshot-isolation", lambda: has_g_nonadjacent(graph, PROCESS | REAL_TIME)),
            ("repeatable-read", lambda: has_cycle(graph, _DEPENDENCY_KINDS)),
            ("strong-session-serializable", lambda: has_cycle(graph, _DEPENDENCY_KINDS | PROCESS)),
            ("strict-serializable", lambda: True),
        )
        for model, test in tests:
            if test():
                broken.add(model)
    return violated_by(broken)


def breaks(verdict: Verdict) -> tuple[str, ...]:
    """Return the weakest models that forbid the anomaly in `verdict`."""
    models = MODELS_VIOLATED_BY_ANOMALY.get(verdict.anomaly, ())
    return models if verdict.model in models else (verdict.model,)


def _specific_names(name: str, cycle: Cycle, graph: Graph) -> list[str]:
    """Return the more specific name of a cycle, write-skew or long-fork, if one applies."""
    if name == "G-nonadjacent":
        turns = 0 if cycle.kinds[0] == WR else 1
        if (cycle.kinds * 2)[turns : turns + 4] == (WR, RW, WR, RW) and len(cycle.kinds) == 4:
            return ["long-fork"]
    if name != "G2-item":
        return []
    keys: set[Hashable] = set()
    places = cycle.places
    for place, kind in enumerate(cycle.kinds):
        if kind == RW:
            why = graph.evidence.get((places[place], places[(place + 1) % len(places)], RW))
            keys.add(why.key if why is not None else None)
    if cycle.kinds == (RW, RW) and len(keys) > 1:
        return ["write-skew"]
    return []


def _edge(
    facts: HistoryFacts,
    graph: Graph,
    source: int,
    target: int,
    kind: int,
    key: Hashable = None,
    chosen: bool = False,
) -> Edge:
    """Build an explained report edge. `chosen` means it follows from a version order the search chose."""
    before, after = facts.all[source], facts.all[target]
    why = graph.evidence.get((source, target, kind))
    if why is not None:
        key = why.key
    if kind == PROCESS:
        explanation = f"process {before.operation.process} ran {before.name} before {after.name}"
    elif kind == REAL_TIME:
        explanation = f"{before.name} had completed before {after.name} was invoked"
    elif chosen and kind == WW:
        explanation = f"{before.name}'s version of {key!r} comes before {after.name}'s (ww, in this order)"
    elif chosen:
        explanation = f"{before.name} read {key!r} before {after.name}'s version of it (rw, in this order)"
    elif why is None:
        explanation = f"{before.name} comes before {after.name} ({EDGE_KIND_NAMES[kind]})"
    elif kind == WW:
        explanation = f"{after.name} wrote {why.after!r} to {key!r} after {before.name}'s {why.before!r} (ww)"
    elif kind == WR:
        explanation = f"{after.name} read {why.after!r} from {key!r}, which {before.name} wrote (wr)"
    else:
        explanation = (
            f"{before.name} read {key!r} as {show(why.before)} before {after.name} wrote {why.after!r} (rw)"
        )
    return Edge(before.operation, after.operation, EDGE_KIND_NAMES[kind], explanation, key)


def _by_invocation(operations: list[Operation]) -> tuple[Operation, ...]:
    return tuple(sorted({o.index: o for o in operations}.values(), key=lambda o: o.index))
