"""Programs in any language, under comity's network, faults and checkers. They speak Maelstrom's protocol.

    result = run("node.py", "lin-kv", Settings(faults=("partition",)), folder="results/first")
    print(result.status, result.explanation)

`bench` is one run without I/O: lines and the time go in, lines and orders come out. It owns the `network`,
the `services`, the `clients` and the `faults`. `shell` drives it with `processes`, by the real clock or by a
virtual one. `result` judges a run, and `report` writes its page. A workload is a file in `workloads` and a
line in its table; one's own is a subclass of `Workload`, given to `run` in place of a name.
"""

from __future__ import annotations

from comity.workbench.result import Result
from comity.workbench.settings import Bounds, Fault, Settings, Unusable
from comity.workbench.shell import run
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
