"""The contract of a workload."""

from __future__ import annotations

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
"""The note in a history after which the final requests come."""
FINDINGS = 10


class Request(msgspec.Struct, frozen=True):
    """What a client sends. The history has it as an operation that is named by its type."""

    body: Body
    key: Any = None
    value: Any = None
    """The key and the argument of that operation."""
    result: Callable[[Body], Any] | None = None
    """Takes the result from a reply, or raises `ValueError`. Without it the result is the argument."""
    nothing: int | None = None
    """The code of an error that is a result: None."""


Script = Generator[Request, Any, None]
"""A client: `result = yield request`. The result is None where the request did not succeed."""
Finding = tuple[str, str, tuple[Operation, ...]]
"""The name of an anomaly, a sentence, and the operations that show it, the guilty one last."""


def field(name: str, shape: Any = Any) -> Callable[[Body], Any]:
    """For `Request.result`: that field of the reply, which must have this type."""

    def taken(body: Body) -> Any:
        if name not in body:
            raise ValueError(f"the field {name} is missing")
        try:
            return msgspec.convert(body[name], shape)
        except msgspec.ValidationError as error:
            raise ValueError(f"{name}: {error}") from None

    return taken


class Judgement(msgspec.Struct, frozen=True):
    """What a workload says of a history."""

    verdicts: tuple[Verdict, ...] = ()
    """What is wrong or undecided, the worst first."""
    figures: dict[str, float] = {}
    analysis: Analysis | None = None
    """Where a consistency model was checked."""

    @property
    def status(self) -> Status:
        """Valid where nothing was found."""
        if self.analysis:
            return self.analysis.status
        return self.verdicts[0].status if self.verdicts else Status.VALID

    @property
    def explanation(self) -> str:
        """The words of the first verdict."""
        if self.analysis:
            return self.analysis.explanation
        return self.verdicts[0].explanation if self.verdicts else ""


class Workload(ABC):
    """One object serves one run, and all its clients."""

    name: str
    promise: str
    """What holds where a run is valid, as a sentence."""
    settles = False
    """Whether faults end, nodes get time to agree, and `final` is then asked of each."""
    models: tuple[str, ...] = ()
    """The consistency models that may be asked for, the default first."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.numbers = count(1)
        """For values that are used once, so that a read tells which write it saw."""
        if settings.model:
            if not self.models:
                raise Unusable(f"{self.name} has no consistency models to choose from: omit --model")
            require_among(f"model of {self.name}", settings.model, self.models)
            self.promise = f"The history is {settings.model}."

    def greetings(self, node: str) -> list[Body]:
        """What a node must acknowledge after init, each time it starts."""
        return []

    @abstractmethod
    def requests(self, node: str, stream: SeededRng) -> Script:
        """One client of that node. It may end before the run does."""

    def final(self, node: str) -> Script:
        """The last client of that node. Its requests are repeated where they fail, so they must only read."""
        yield from ()

    @abstractmethod
    def judge(self, history: History) -> Judgement:
        """Whether the promise was kept: mostly `self.found(...)` or `self.analysed(...)`."""

    def found(self, history: History, findings: Iterable[Finding], **figures: float) -> Judgement:
        """The judgement of a checker of one's own."""
        verdicts = (
            Verdict(
                status=Status.VIOLATION,
                model=self.name,
                data_type=self.name,
                key=None,
                operations=len(history),
                anomaly=anomaly,
                explanation=words,
                witness=witness,
            )
            for anomaly, words, witness in findings
        )
        return Judgement(tuple(islice(verdicts, FINDINGS)), figures)

    def analysed(self, history: History, data_type: str) -> Judgement:
        """The judgement of `comity.checkers`, by the model that was chosen."""
        analysis = analyse(history, data_type, models=[self.settings.model or self.models[0]])
        return Judgement(analysis.verdicts[:FINDINGS], analysis=analysis)


def succeeded(history: History, f: str) -> list[Operation]:
    """The ok operations of that name."""
    return [each for each in history.operations if each.f == f and each.outcome is Outcome.OK]


def finals(history: History, f: str) -> list[Operation]:
    """Those of them that were asked after the nodes had time to agree."""
    began = next((place for place, event in history.faults if event.f == FINAL), history.event_count)
    return [each for each in succeeded(history, f) if each.invoked > began]


def may_see(read: Operation, write: Operation) -> bool:
    """Whether the write can have happened before the read was answered."""
    return write.outcome is not Outcome.FAIL and write.invoked < (read.completed or 0)


def node_of(operation: Operation) -> str:
    """The node that was asked."""
    return str(operation.process).partition("/")[0]
