"""The `Workload` interface, and helpers for workload checkers."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable
from itertools import count, islice
from typing import Any

import msgspec

from comity.checkers import Analysis, History, Operation, Outcome, Status, Verdict, analyse
from comity.replica import SeededRng
from comity.workbench.messages import Body
from comity.workbench.settings import Settings, Unusable, require_among

FINAL = "final"
"""The name of the history event that marks the start of the final phase, in which convergence is checked."""
MAX_FINDINGS = 10
"""The number of verdicts that are kept from one check."""


class Request(msgspec.Struct, frozen=True):
    """A client request. It is recorded in the history as an operation named after `body["type"]`."""

    body: Body
    key: Any = None
    """The key of the recorded operation."""
    value: Any = None
    """The argument of the recorded operation."""
    result: Callable[[Body], Any] | None = None
    """Extracts the result from a reply body, or raises `ValueError`. If None, the result is `value`."""
    nothing: int | None = None
    """An error code that counts as success with the result None, such as "key does not exist"."""


Script = Generator[Request, Any]
"""A client's program, written as `result = yield request`. The result is None if the request did not succeed,
or was answered with its `nothing` error code.
"""
Finding = tuple[str, str, tuple[Operation, ...]]
"""A violation: the anomaly's name, an explanation, and the witness operations, ending with the
offending one.
"""


def field(name: str, shape: Any = Any) -> Callable[[Body], Any]:
    """Return a `Request.result` function that extracts the reply's field `name` and validates it as type
    `shape`.
    """

    def taken(body: Body) -> Any:
        """Extract and validate the field from a reply body. Raises `ValueError`."""
        if name not in body:
            raise ValueError(f"the field {name} is missing")
        try:
            return msgspec.convert(body[name], shape)
        except msgspec.ValidationError as error:
            raise ValueError(f"{name}: {error}") from None

    return taken


class Judgement(msgspec.Struct, frozen=True):
    """A workload's verdict on a history."""

    verdicts: tuple[Verdict, ...] = ()
    """The violations, followed by any undecided checks. `Workload.found` and `Workload.analysed` keep at most
    `MAX_FINDINGS`.
    """
    figures: dict[str, float] = {}
    """Statistics that the checker computed, by name."""
    analysis: Analysis | None = None
    """The full analysis, if a consistency model was checked."""

    @property
    def status(self) -> Status:
        """Return the overall status, which is valid if nothing was found."""
        if self.analysis is not None:
            return self.analysis.status
        return self.verdicts[0].status if self.verdicts else Status.VALID

    @property
    def explanation(self) -> str:
        """Return the explanation of the analysis or of the first verdict."""
        if self.analysis is not None:
            return self.analysis.explanation
        return self.verdicts[0].explanation if self.verdicts else ""


class Workload(ABC):
    """A request generator and its checker. One instance is shared by all clients of one run."""

    name: str
    promise: str
    """The guarantee that a valid run demonstrates, as a sentence."""
    settles = False
    """True if the run ends with a fault-free convergence period, followed by `final` on each node."""
    models: tuple[str, ...] = ()
    """The consistency models that can be selected; the first is the default."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.numbers = count(1)
        """A source of unique values, so that each read identifies the write that it observed."""
        if settings.model:
            if not self.models:
                raise Unusable(f"{self.name} has no consistency models to choose from: omit --model")
            require_among(f"model of {self.name}", settings.model, self.models)
            self.promise = f"The history is {settings.model}."

    def checked_model(self) -> str:
        """Return the consistency model that is checked, or "" if the workload has none."""
        return self.settings.model or next(iter(self.models), "")

    def greetings(self, node: str) -> list[Body]:
        """Return the requests that a node must acknowledge after `init`, on every start."""
        return []

    @abstractmethod
    def requests(self, node: str, stream: SeededRng) -> Script:
        """Generate the requests of one client of `node`. The script may finish before the run does."""

    def final(self, node: str) -> Script:
        """Generate the final requests to `node`. Failed ones are retried, so they must be read-only."""
        yield from ()

    @abstractmethod
    def judge(self, history: History) -> Judgement:
        """Check the history against the guarantee, usually through `self.found(...)` or
        `self.analysed(...)`.
        """

    def found(self, history: History, findings: Iterable[Finding], **figures: float) -> Judgement:
        """Build a `Judgement` from the findings and statistics of a custom checker."""
        verdicts = (
            Verdict(
                status=Status.VIOLATION,
                model=self.name,
                data_type=self.name,
                key=None,
                operations=len(history),
                anomaly=anomaly,
                explanation=description,
                witness=witness,
            )
            for anomaly, description, witness in findings
        )
        return Judgement(tuple(islice(verdicts, MAX_FINDINGS)), figures)

    def analysed(self, history: History, data_type: str) -> Judgement:
        """Check the history with `comity.checkers` against the selected consistency model."""
        analysis = analyse(history, data_type, models=[self.checked_model()])
        return Judgement(analysis.verdicts[:MAX_FINDINGS], analysis=analysis)


def succeeded(history: History, f: str) -> list[Operation]:
    """Return the successful operations whose request type is `f`."""
    return [each for each in history.operations if each.f == f and each.outcome is Outcome.OK]


def final_operations(history: History, f: str) -> list[Operation]:
    """Return the successful operations of request type `f` that were invoked in the final phase of
    the run.
    """
    began = next((place for place, event in history.faults if event.f == FINAL), history.event_count)
    return [each for each in succeeded(history, f) if each.invoked > began]


def may_see(read: Operation, write: Operation) -> bool:
    """Return True if `write` could have taken effect before `read` completed."""
    return write.outcome is not Outcome.FAIL and write.invoked < (read.completed or 0)


def node_of(operation: Operation) -> str:
    """Return the node to which the operation was sent."""
    return str(operation.process).partition("/")[0]
