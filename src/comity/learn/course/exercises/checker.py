"""Exercise 4: a linearizability checker for register histories. comity's own checker provides the expected
answers.
"""

from itertools import permutations
from typing import Any

from comity.checkers import REFUSED, CasRegister, Event, EventType, History, Limits, Status, check_history
from comity.learn.course.run import RuleViolation, Run, Step, Task, show
from comity.replica import SeededRng

CAS, UNKNOWN, LONG = "cas", "unknown", "long"
"""The task options: compare-and-set operations, operations that never return, and long histories."""
STALE, EARLY, FORGETS, ROLLS_BACK = "reads old values", "answers too early", "drops writes", "rolls back"
"""The bugs that can be planted in the register that generates a history."""
SWAPS_BLINDLY, REFUSES_SWAPS = "swaps without comparing", "refuses swaps for no reason"
"""The bugs that can be planted in its compare-and-set."""
REGISTER = CasRegister(initial=0, failed_cas="compare-failed")
"""The sequential specification against which histories are checked."""


def _apply(operation: dict[str, Any], values: list[int], bug: str) -> None:
    """Execute an operation on a register with the given bug. `values` lists the register's values so far, the
    current one last.
    """
    if bug == ROLLS_BACK:
        values.append(values[-2:][0])
    if operation["kind"] == "read":
        operation["result"] = values[-2:][0] if bug == STALE else values[-1]
        return
    if operation["kind"] == CAS:
        operation["result"] = bug == SWAPS_BLINDLY or (
            bug != REFUSES_SWAPS and values[-1] == operation["expected"]
        )
    if operation["result"] is not False and bug != FORGETS:
        values.append(operation["value"])


def _format_operation(operation: dict[str, Any]) -> str:
    given = [operation[key] for key in ("expected", "value") if operation[key] is not None]
    return f"{operation['kind']}({show(*given)})"


class Histories(Run):
    """A run that generates a register history for the student's checker to check. Each adversary move adds
    one operation, so that a history on which the checker is wrong can be shrunk.
    """

    solution_class_name, lane_label = "", "client"

    def start(self) -> None:
        self.operations: list[tuple[int, dict[str, Any]]] = []
        super().start()

    def attack(self, rng: SeededRng) -> None:
        swaps, long = CAS in self.enabled_faults, LONG in self.enabled_faults
        swap_mutants = (SWAPS_BLINDLY, REFUSES_SWAPS) if swaps else ()
        mutant = rng.pick(("", STALE, EARLY, FORGETS, ROLLS_BACK, *swap_mutants))
        free, planned = dict.fromkeys(self.nodes, 0), []
        count = 120 if long else rng.between(4, 8)
        for place in range(count):
            client = min(free, key=free.__getitem__)
            start = free[client] + rng.between(1, 3 if long else 25)
            end = free[client] = start + rng.between(1, rng.pick((4, 25)))
            bug = mutant if place >= count - 20 and rng.chance(0.6) else ""
            kind = rng.pick(("read", "read", "write", CAS if swaps else "write"))
            unknown = UNKNOWN in self.enabled_faults and rng.chance(0.3)
            operation = {
                "kind": kind,
                "expected": rng.below(3) if kind == CAS else None,
                "value": None if kind == "read" else rng.below(6 if long else 3),
                "result": None,
                "start": start * 10 + client,
                "end": None if unknown else end * 10 + client,
            }
            late = 300 * (unknown or bug == EARLY)
            planned.append((rng.between(start * 10, end * 10 + late) + client, client, operation, bug))
        values = [0]
        for _, _, operation, bug in sorted(planned, key=lambda each: each[0]):
            _apply(operation, values, bug)
            if operation["end"] is None:
                operation["result"] = None
        for _, client, operation, _ in sorted(planned, key=lambda each: each[2]["start"] or 0):
            self.make_move("record", client, operation)

    def record(self, client: int, operation: dict[str, Any]) -> None:
        """Add one client operation to the history."""
        self.operations.append((client, operation))

    def _history(self) -> History:
        """Build the history for comity's checker, and add its operations to the report's steps."""
        moments = [
            (o[key], n) for n, (_, o) in enumerate(self.operations) for key in ("start", "end") if o[key]
        ]
        events, began = [], dict[int, int]()
        for time, number in sorted(moments):
            client, o = self.operations[number]
            value = (o["expected"], o["value"]) if o["kind"] == CAS else o["value"]
            words = f"at {time}, {_format_operation(o)}"
            if number in began:
                kind = EventType.FAIL if o["result"] is False else EventType.OK
                value = o["result"] if o["kind"] == "read" else value
                effects = [] if o["result"] is None else [show(o["result"])]
                self.steps.append(Step(client, f"{words} ends", "end", [began[number]], effects))
            else:
                kind, began[number] = EventType.INVOKE, len(self.steps)
                lost = Step(client, f"{words} starts and never returns", "fault")
                self.steps.append(Step(client, f"{words} starts") if o["end"] else lost)
            events.append(Event(number, kind, o["kind"], None, value))
        return History.of(events)

    def _describe_linearization(self, history: History) -> str:
        """Describe a valid linearization, if the history is short enough for an exhaustive search."""
        counted = [each for each in history.operations if REGISTER.counts(each)]
        for order in permutations(counted) if 0 < len(counted) <= 6 else ():
            state, now = 0, 0
            for each in order:
                after, now = REGISTER.step(state, each), max(now, each.invoked)
                if after is REFUSED or (each.completed or now) < now:
                    break
                state = after
            else:
                ordered = (self.operations[each.index][1] for each in order)
                return ", in the order " + ", ".join(
                    f"{_format_operation(o)} started at {o['start']}" for o in ordered
                )
        return ""

    def finish(self) -> None:
        history, given = self._history(), [operation for _, operation in self.operations]
        status = check_history(history, REGISTER, Limits(time_ns=None)).status
        assert status is not Status.UNKNOWN
        answer = self.call(0, "linearizable", given, step=Step(None, "linearizable(history)"))
        if not isinstance(answer, bool):
            raise RuleViolation("error", f"linearizable returns {show(answer)} instead of True or False")
        if answer and status is Status.VIOLATION:
            raise RuleViolation("missed", "the solution accepts a history that is not linearizable")
        if not answer and status is not Status.VIOLATION:
            raise RuleViolation(
                "false alarm",
                f"the solution rejects a history that is linearizable{self._describe_linearization(history)}",
            )


TASKS = (
    Task("registers", Histories, 250),
    Task("cas", Histories, 250, 3, (CAS,)),
    Task("unknown", Histories, 400, 3, (CAS, UNKNOWN)),
    Task("long", Histories, 30, 5, (CAS, LONG)),
)
