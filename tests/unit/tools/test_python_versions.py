"""`tools/environment.py` accepts exactly the Python versions that the package declares."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).parents[3]
PRETEND = """
import runpy, sys, urllib.request, venv
sys.version_info = (3, int(sys.argv[2]), 0)
path, sys.argv[1:] = sys.argv[1], ["--check"]
runpy.run_path(path, run_name="__main__")
"""


@pytest.mark.parametrize("minor", [10, 11, 14, 15])
def test_version_check_prints_one_line_only_for_unsupported_python(minor):
    declared = SpecifierSet(
        tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"]
    )
    command = [sys.executable, "-c", PRETEND, ROOT / "tools/environment.py", str(minor)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if f"3.{minor}" in declared:
        assert (result.returncode, result.stderr) == (0, "")
    else:
        (line,) = result.stderr.splitlines()
        assert result.returncode == 1
        assert line.startswith("comity needs Python 3.11 to 3.14")
        assert f"is 3.{minor};" in line
