"""The unique-ids workload. An ID may be any JSON value; the history records its canonical encoding."""

from collections.abc import Iterator

from comity.checkers import History, Operation
from comity.replica import SeededRng
from comity.workbench.messages import canonical
from comity.workbench.workloads.base import (
    Finding,
    Judgement,
    Request,
    Script,
    Workload,
    field,
    node_of,
    succeeded,
)


class UniqueIds(Workload):
    name = "unique-ids"
    promise = "Every generated ID is unique."

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            yield Request({"type": "generate"}, result=lambda body: canonical(field("id")(body)).decode())

    def judge(self, history: History) -> Judgement:
        return self.found(history, _duplicates(history))


def _duplicates(history: History) -> Iterator[Finding]:
    given: dict[str, Operation] = {}
    for each in succeeded(history, "generate"):
        if (first := given.setdefault(each.result, each)) is not each:
            description = (
                f"{node_of(first)} generated the ID {each.result:.200}, and {node_of(each)} generated it "
                "again."
            )
            yield "duplicate", description, (first, each)
