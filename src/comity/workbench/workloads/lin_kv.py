"""The lin-kv workload: registers with read, write and compare-and-set."""

from comity.checkers import History
from comity.replica import SeededRng
from comity.workbench.messages import NO_SUCH_KEY
from comity.workbench.settings import Settings
from comity.workbench.workloads.base import (
    Judgement,
    Request,
    Script,
    Workload,
    field,
)

OPERATIONS_PER_KEY = 40
"""Number of requests after which the window of two active keys advances by one. Short per-key histories keep
the exponential linearizability search cheap.
"""


class KeyValue(Workload):
    name = "lin-kv"
    promise = "Reads, writes and compare-and-sets are linearizable."
    models = ("linearizable", "sequential")

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self.latest: dict[int, int] = {}
        """The last acknowledged value of each key, used so that compare-and-sets often succeed."""

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            new = next(self.numbers)
            key = new // OPERATIONS_PER_KEY + stream.below(2)
            if stream.chance(0.5):
                if stream.chance(0.2):
                    key = stream.below(key + 1)  # Reading an old key reveals data that a fault has lost.
                yield Request(
                    {"type": "read", "key": key}, key, None, field("value", int | None), NO_SUCH_KEY
                )
                continue
            if stream.chance(0.5):
                request = Request({"type": "write", "key": key, "value": new}, key, new)
            else:
                old = self.latest.get(key, 0) if stream.chance(0.8) else new - stream.between(1, 8)
                request = Request({"type": "cas", "key": key, "from": old, "to": new}, key, (old, new))
            if (yield request):
                self.latest[key] = new

    def judge(self, history: History) -> Judgement:
        return self.analysed(history, "cas-register")
