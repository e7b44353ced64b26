"""A Maelstrom-compatible workbench: tests programs in any language with comity's network, faults and
checkers.

    result = run("node.py", "lin-kv", Settings(faults=("partition",)), folder="results/first")
    print(result.status, result.explanation)

`harness` is the sans-I/O state machine of one run. It owns the `network`, `services`, `clients` and `faults`.
`driver` connects it to real `processes`, using the real or a virtual clock. `result` computes the verdict,
and `report` writes the HTML report.

A built-in workload is a module in `workloads`, listed in `WORKLOADS`. For a custom workload, subclass
`Workload` and pass the class to `run`.
"""

from comity.workbench.driver import run
from comity.workbench.result import Result
from comity.workbench.settings import Bounds, Fault, Settings, Unusable
from comity.workbench.workloads import WORKLOADS
from comity.workbench.workloads.base import Judgement, Request, Script, Workload, field

__all__ = [
    "WORKLOADS",
    "Bounds",
    "Fault",
    "Judgement",
    "Request",
    "Result",
    "Script",
    "Settings",
    "Unusable",
    "Workload",
    "field",
    "run",
]
