"""Names a Python whose garbage collector a node cannot control.

Python 3.14.0 to 3.14.4 collect old objects incrementally, and ignore the threshold with which `tune_gc`
leaves that to the node.
"""

import platform
import re
from collections.abc import Iterator, Mapping

from comity.node.status.survey import name_nodes
from comity.observe.status import Status
from comity.ops.doctor.findings import WARNING, Finding

_INCREMENTAL = re.compile(r"3\.14\.[0-4](?!\d)")


def check_own_python() -> Iterator[Finding]:
    """Check the Python of this command, which a node that it starts would run too."""
    return _check("this command", platform.python_version())


def check_python_of_nodes(statuses: Mapping[int, Status]) -> Iterator[Finding]:
    """Check the Python of each node that reports it."""
    nodes_by_version: dict[str, list[int]] = {}
    for node, status in sorted(statuses.items()):
        nodes_by_version.setdefault(status.python or "", []).append(node)
    for version, nodes in nodes_by_version.items():
        yield from _check(name_nodes(nodes), version)


def _check(who: str, version: str) -> Iterator[Finding]:
    if _INCREMENTAL.match(version):
        text = (
            f"Python {version}, which runs {who}, ignores a threshold of the garbage collector; "
            "a node may need more memory and CPU time"
        )
        remedy = "install Python 3.14.5 or a later 3.14, and restart the nodes one at a time"
        yield Finding(WARNING, "python", text, remedy)
