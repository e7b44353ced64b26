"""The map in a large folder's `__init__.py` names each of its modules, and nothing else."""

import ast
import re
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src" / "comity"
FOLDERS = ["node/clients", "node/control", "node/groups/log", "store/machine", "store/state"]


def mapped(folder):
    """Return the names in the last column of the docstring's indented table. Its prose does not count."""
    text = ast.get_docstring(ast.parse((folder / "__init__.py").read_text()))
    rows = [line for line in text.splitlines() if line.startswith("    ")]
    return [name for row in rows for name in re.findall(r"[\w/]+", re.split(r" {2,}", row)[-1])]


@pytest.mark.parametrize("name", FOLDERS)
def test_map_names_each_module_once(name):
    folder = SOURCE / name
    modules = [path.stem for path in folder.glob("*.py") if path.stem != "__init__"]
    packages = [f"{path.parent.name}/" for path in folder.glob("*/__init__.py")]
    assert sorted(mapped(folder)) == sorted(modules + packages), f"update the map in {name}/__init__.py"
