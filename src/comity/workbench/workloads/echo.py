"""The echo workload: a first exercise that checks that a program speaks the protocol."""

from comity.checkers import History
from comity.replica import SeededRng
from comity.workbench.workloads.base import (
    Judgement,
    Request,
    Script,
    Workload,
    field,
    node_of,
    succeeded,
)


class Echo(Workload):
    name = "echo"
    promise = "Every reply repeats its request."

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            payload = f"hello {next(self.numbers)}"
            yield Request({"type": "echo", "echo": payload}, value=payload, result=field("echo", str))

    def judge(self, history: History) -> Judgement:
        findings = (
            ("wrong-echo", f"{node_of(echo)} answered {echo.value!r} with {echo.result!r:.200}.", (echo,))
            for echo in succeeded(history, "echo")
            if echo.result != echo.value
        )
        return self.found(history, findings)
