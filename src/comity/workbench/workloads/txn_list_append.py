"""The txn-list-append workload: transactions on lists, whose reads reveal the order of earlier appends."""

from functools import partial
from typing import Any

import msgspec

from comity.checkers import History
from comity.checkers.models import TRANSACTIONAL_MODELS
from comity.replica import SeededRng
from comity.workbench.messages import Body
from comity.workbench.workloads.base import (
    Judgement,
    Request,
    Script,
    Workload,
    field,
)

STEPS_PER_KEY = 32
"""The number of transaction steps after which the window of `ACTIVE_KEYS` keys advances by one."""
ACTIVE_KEYS = 4
Step = tuple[str, int, Any]
"""One step of a transaction: function, key and value. A read's value is None in the request."""


class ListAppend(Workload):
    name = "txn-list-append"
    promise = "Transactions on lists are strictly serializable."
    models = TRANSACTIONAL_MODELS
    data_type, write = "list-append", "append"
    """The checker's name for the data type, and the function name of a writing step."""
    read_shape: Any = list[int] | None
    """The type that the result of a read must have."""

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            steps = [self._step(stream) for _ in range(stream.between(1, 4))]
            yield Request(
                {"type": "txn", "txn": steps}, value=steps, result=partial(self._parse_reply_steps, steps)
            )

    def _step(self, stream: SeededRng) -> Step:
        number = next(self.numbers)
        key = number // STEPS_PER_KEY + stream.below(ACTIVE_KEYS)
        return (self.write, key, number) if stream.chance(0.5) else ("r", key, None)

    def _parse_reply_steps(self, requested: list[Step], body: Body) -> list[Step]:
        steps: list[Step] = field("txn", list[Step])(body)
        if [(f, key, None if f == "r" else value) for f, key, value in steps] != requested:
            raise ValueError("txn must repeat the steps of the request, with only the reads filled in")
        for f, _, value in steps:
            msgspec.convert(value, self.read_shape if f == "r" else int)
        return steps

    def judge(self, history: History) -> Judgement:
        return self.analysed(history, self.data_type)
