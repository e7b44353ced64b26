"""Register consistency models weaker than linearizability.

The history must contain only reads and writes, with no value written twice to a key (see `applies`). All
models except sequential consistency are then decided in polynomial time. They are defined in
docs/reference/consistency-models.md.
"""

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import msgspec

from comity.checkers.history import History, Operation
from comity.checkers.models import OPT_IN_MODELS, SINGLE_OBJECT_MODELS
from comity.checkers.registers.convergence import QUIESCENCE_EVENTS, convergence
from comity.checkers.registers.describe import describe_operation, value_of
from comity.checkers.registers.problem import INITIAL, RegisterHistory, applies, in_order
from comity.checkers.registers.regular import wrong_read
from comity.checkers.registers.saturation import (
    Budget,
    Closure,
    LimitReached,
    Step,
    causality,
    has_causal_cycle,
    pram_order,
)
from comity.checkers.registers.sequential import saturated, search
from comity.checkers.registers.sessions import (
    Conflict,
    monotonic_reads,
    monotonic_writes,
    read_your_writes,
    writes_follow_reads,
)
from comity.checkers.registers.staleness import Staleness, bounds
from comity.checkers.registers.timeline import timelines
from comity.checkers.semantics import Semantics
from comity.checkers.verdict import Edge, Limits, Status, Verdict

MODELS = SINGLE_OBJECT_MODELS[1:]
"""The models that apply to plain registers by default, except linearizability."""

__all__ = ["MODELS", "QUIESCENCE_EVENTS", "Staleness", "applies", "check", "measure_staleness"]


def check(
    history: History,
    models: Sequence[str],
    semantics: Semantics,
    limits: Limits,
    deadline_ns: int | None = None,
    must_converge: bool = True,
) -> dict[str, Verdict]:
    """Return a verdict for each of `models`, in the given order. The history must satisfy `applies`."""
    return _Check(history, semantics, limits, deadline_ns, must_converge).run(models)


def measure_staleness(
    history: History, semantics: Semantics, limits: Limits, deadline_ns: int | None = None
) -> Staleness | None:
    """Return bounds on the history's k-atomicity, or None if no k exists or a limit was reached.

    The history must satisfy `applies`. See `comity.checkers.registers.staleness`.
    """
    try:
        return bounds(history, semantics, Budget(limits, deadline_ns))
    except LimitReached:
        return None


class _Check:
    """One check of a register history against models weaker than linearizability."""

    def __init__(
        self,
        history: History,
        semantics: Semantics,
        limits: Limits,
        deadline_ns: int | None,
        must_converge: bool,
    ) -> None:
        self.must_converge = must_converge
        self.history = history
        self.semantics = semantics
        self.limits = limits
        self.budget = Budget(limits, deadline_ns)
        self._causal: Closure | None = None

    @cached_property
    def problem(self) -> RegisterHistory:
        """Return the history indexed for the models that ignore real time."""
        return RegisterHistory(self.history, self.semantics)

    def run(self, models: Sequence[str]) -> dict[str, Verdict]:
        verdicts: dict[str, Verdict] = {}
        broken: Verdict | None = None
        unknown = ""
        if any(model not in OPT_IN_MODELS for model in models):
            try:
                broken = self.check_base()
            except LimitReached as error:
                unknown = str(error)
        # Check sequential consistency last: only it can take exponential time, so it gets the leftover
        # budget.
        for model in sorted(models, key="sequential".__eq__):
            if model in OPT_IN_MODELS:
                verdicts[model] = self.check_regular(model)
                continue
            if broken is not None:
                verdicts[model] = _as_model(broken, model)
                continue
            try:
                if unknown:
                    raise LimitReached(unknown)
                verdicts[model] = self.check_model(model)
            except LimitReached as error:
                verdicts[model] = self.verdict(
                    model, Status.UNKNOWN, f"the {error} was reached before {model} was decided."
                )
        return {model: verdicts[model] for model in models}

    def check_model(self, model: str) -> Verdict:
        """Check one model, assuming that `check_base` found no violation."""
        problem, budget = self.problem, self.budget
        if model == "read-your-writes":
            return self.from_conflict(model, read_your_writes(problem, budget))
        if model == "monotonic-reads":
            return self.from_conflict(model, monotonic_reads(problem, budget))
        if model == "monotonic-writes":
            return self.from_conflict(model, monotonic_writes(problem, budget))
        if model == "eventual":
            return self.check_eventual() if self.must_converge else self.verdict(model, Status.VALID)
        # The remaining models build bit sets of writes, so check the memory limit before allocating any.
        budget.check_memory(len(problem.writes) if model == "pram" else len(problem), len(problem.writes))
        if model == "writes-follow-reads":
            return self.from_conflict(model, writes_follow_reads(problem, self.causal_closure(), budget))
        if model == "causal-convergence":
            return self.check_causal_convergence()
        if model in {"pram", "causal"}:
            return self.check_process_views(model)
        if model == "sequential":
            return self.check_sequential()
        raise ValueError(f"{model} is not a register model")

    def causal_closure(self) -> Closure:
        """Return the transitive closure of the causal order, which must be acyclic."""
        if self._causal is None:
            self._causal = causality(self.problem, self.budget)
            self._causal.close()
        return self._causal

    # -- the models

    def check_base(self) -> Verdict | None:
        """Check what every model except regular and safe requires: no thin-air reads and no causal cycle.
        Return a violation or None.
        """
        found = self.problem.thin_air_read
        if found is not None:
            reason = "was never written" if found.write is None else "was written by a write that failed"
            operations = (found.read,) if found.write is None else (found.write, found.read)
            return self.verdict(
                "",
                Status.VIOLATION,
                f"process {found.read.process} read {value_of(found.read)}, which {reason}.",
                operations,
                anomaly="thin-air read",
            )
        self.budget.check_deadline()
        if has_causal_cycle(self.problem):
            closure = causality(self.problem, self.budget)
            closure.close()
            return self.from_cycle("", closure.cycle, "causality cycle")
        return None

    def check_eventual(self) -> Verdict:
        """Check that the final reads show convergence."""
        status, explanation, witness, anomaly = convergence(self.history, self.problem)
        if status is Status.VIOLATION:
            explanation += "."
        return self.verdict("eventual", status, explanation, witness, anomaly)

    def check_causal_convergence(self) -> Verdict:
        """Check causal convergence: one total order of writes in which each read returns the last write of
        its causal past.
        """
        problem, model = self.problem, "causal-convergence"
        causal = self.causal_closure()
        reads = [place for place in range(len(problem)) if not problem.is_write[place]]
        closure = causality(problem, self.budget)
        for read in reads:
            others = causal.preceding_writes[read] & problem.key_masks.get(problem.keys[read], 0)
            source = problem.writer[read]
            if source == INITIAL:
                if others:
                    write = problem.writes_in(others & -others)[0]
                    return self.from_initial_read(model, causal, read, write)
                continue
            others &= ~(causal.preceding_writes[source] | problem.bits[source])
            for other in problem.writes_in(others):
                closure.add(other, source, "derived", read)
        if closure.close():
            return self.verdict(model, Status.VALID)
        return self.from_cycle(model, closure.cycle, "conflicting arbitration")

    def check_process_views(self, model: str) -> Verdict:
        """Check PRAM or causal memory: each process needs a legal order of its own operations and
        all writes.
        """
        problem = self.problem
        for chain in problem.by_process.values():
            reads = [place for place in chain if not problem.is_write[place]]
            if not reads:
                continue
            closure = (
                pram_order(problem, self.budget, reads)
                if model == "pram"
                else causality(problem, self.budget)
            )
            if not closure.saturate(reads):
                return self.from_cycle(model, closure.cycle, "stale read")
            contradiction = closure.initial_contradiction(reads)
            if contradiction is not None:
                return self.from_initial_read(model, closure, *contradiction)
        return self.verdict(model, Status.VALID)

    def check_sequential(self) -> Verdict:
        """Check for one legal total order of all operations that respects program order."""
        model = "sequential"
        closure, cycle = saturated(self.problem, self.budget)
        if cycle:
            return self.from_cycle(model, cycle, "stale read")
        order = search(self.problem, closure, self.budget, self.limits.states)
        if order is not None:
            return self.verdict(model, Status.VALID)
        return self.verdict(
            model,
            Status.VIOLATION,
            "an exhaustive search found no valid order that preserves program order; no short cycle "
            "shows the violation.",
            tuple(self.problem.operations),
            anomaly="no sequential order",
        )

    def check_regular(self, model: str) -> Verdict:
        """Check regular or safe semantics, where real-time order alone determines what each read
        may return.
        """
        try:
            found = wrong_read(timelines(self.history, self.semantics), model == "safe", self.budget)
        except LimitReached as error:
            return self.verdict(model, Status.UNKNOWN, f"the {error} was reached before {model} was decided.")
        if found is None:
            return self.verdict(model, Status.VALID)
        return self.verdict(
            model,
            Status.VIOLATION,
            f"{found.explanation}.",
            found.operations,
            found.anomaly,
            key=found.operations[-1].key,
        )

    # -- verdicts

    def verdict(
        self,
        model: str,
        status: Status,
        explanation: str = "",
        witness: Sequence[Operation] = (),
        anomaly: str = "",
        cycle: Sequence[Edge] = (),
        key: Any = None,
    ) -> Verdict:
        return Verdict(
            status=status,
            model=model,
            data_type="register",
            key=key,
            operations=len(self.history),
            explanation=explanation,
            witness=in_order(witness),
            anomaly=anomaly,
            cycle=tuple(cycle),
        )

    def from_conflict(self, model: str, conflict: Conflict | None) -> Verdict:
        """Build the verdict for a session guarantee from its conflict, if any."""
        if conflict is None:
            return self.verdict(model, Status.VALID)
        operations = [self.problem.operations[place] for place in conflict.operations]
        return self.verdict(
            model,
            Status.VIOLATION,
            f"{conflict.explanation}.",
            operations,
            conflict.anomaly,
            key=operations[-1].key,
        )

    def from_initial_read(self, model: str, closure: Closure, read: int, write: int) -> Verdict:
        """Build the verdict for a read of the initial value that is preceded by a write to its key."""
        steps = closure.path(write, read)
        late, early = self.problem.operations[read], self.problem.operations[write]
        return self.verdict(
            model,
            Status.VIOLATION,
            f"process {late.process} read {value_of(late)}, the initial value, although "
            f"{describe_operation(early)} precedes the read: {self.describe_path(steps)}.",
            self.operations_on_path(steps),
            "stale read",
            [
                *self.edges(steps),
                Edge(
                    source=late, target=early, kind="initial", reason="read the initial value", key=late.key
                ),
            ],
            late.key,
        )

    def from_cycle(self, model: str, cycle: Sequence[Step], anomaly: str) -> Verdict:
        """Build the verdict for a cycle of ordering constraints."""
        return self.verdict(
            model,
            Status.VIOLATION,
            f"these ordering constraints form a cycle: {self.describe_path(cycle)}.",
            self.operations_on_path(cycle),
            anomaly,
            self.edges(cycle),
            self.problem.keys[cycle[0].before] if cycle else None,
        )

    def operations_on_path(self, steps: Sequence[Step]) -> list[Operation]:
        """Return the operations on a path, plus the reads that justify its derived edges."""
        places = [place for step in steps for place in (step.before, step.after)]
        places += [step.via for step in steps if step.via >= 0]
        return [self.problem.operations[place] for place in places]

    def edges(self, steps: Sequence[Step]) -> list[Edge]:
        """Convert the steps of a path to report edges."""
        operations = self.problem.operations
        return [
            Edge(
                source=operations[step.before],
                target=operations[step.after],
                kind=step.kind,
                reason=self.reason(step),
                key=self.problem.keys[step.after],
            )
            for step in steps
        ]

    def describe_path(self, steps: Sequence[Step]) -> str:
        """Describe a path of ordering constraints as text."""
        return "; ".join(
            f"{describe_operation(edge.source)} before {describe_operation(edge.target)} ({edge.reason})"
            for edge in self.edges(steps)
        )

    def reason(self, step: Step) -> str:
        """Explain why one ordering constraint holds."""
        operations = self.problem.operations
        if step.kind == "session":
            return f"program order of process {operations[step.before].process}"
        if step.kind == "reads-from":
            return "the read returned this write"
        read = operations[step.via]
        if step.before == step.via:
            return f"process {read.process} read {value_of(read)}, not the later value"
        return f"process {read.process} read {value_of(read)} although the other write precedes that read"


def _as_model(verdict: Verdict, model: str) -> Verdict:
    return msgspec.structs.replace(verdict, model=model)
