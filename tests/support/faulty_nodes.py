"""Real nodes that are not as they should be."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from pathlib import Path

from comity.chaos.network import Loopback


class OneWrong(Loopback):
    """The second node, or whichever are named, runs what a `sitecustomize.py` in a folder says: Python does
    that before all else. There `NODE` is its number."""

    def __init__(self, nodes: Sequence[int], folder: Path, wrong: str, where: Collection[int] = (2,)) -> None:
        super().__init__(nodes)
        self.folder = folder
        self.where = where
        (folder / "sitecustomize.py").write_text(f"import os\n\nNODE = int(os.environ['NODE'])\n{wrong}")

    def command_prefix(self, node: int) -> list[str]:
        """Its environment."""
        path = os.pathsep.join([str(self.folder), os.environ.get("PYTHONPATH", "")])
        return ["env", f"PYTHONPATH={path}", f"NODE={node}"] if node in self.where else []
