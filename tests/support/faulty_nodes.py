"""Injects faulty code into real node processes."""

import os
from collections.abc import Collection, Sequence
from pathlib import Path

from comity.chaos.network import Loopback


class PatchedNodes(Loopback):
    """A loopback network that runs extra Python code at startup in the nodes listed in `where`.

    The code is written to `sitecustomize.py` in `folder`, and can read its node ID from `NODE`.
    """

    def __init__(self, nodes: Sequence[int], folder: Path, patch: str, where: Collection[int] = (2,)) -> None:
        super().__init__(nodes)
        self.folder = folder
        self.where = where
        (folder / "sitecustomize.py").write_text(f"import os\n\nNODE = int(os.environ['NODE'])\n{patch}")

    def command_prefix(self, node: int) -> list[str]:
        """Return the `env` prefix that loads the injected code, or nothing for an unaffected node."""
        path = os.pathsep.join([str(self.folder), os.environ.get("PYTHONPATH", "")])
        return ["env", f"PYTHONPATH={path}", f"NODE={node}"] if node in self.where else []
