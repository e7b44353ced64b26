"""`make` and `tools/environment.py` accept exactly the Python versions that the package declares."""

import os
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).parents[3]
DECLARED = SpecifierSet(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"])
PRETEND = """
import runpy, sys, urllib.request, venv
sys.version_info = (3, int(sys.argv[2]), 0)
path, sys.argv[1:] = sys.argv[1], ["--check"]
runpy.run_path(path, run_name="__main__")
"""


@pytest.mark.parametrize("minor", [11, 13, 14, 15])
def test_version_check_prints_one_line_only_for_unsupported_python(minor):
    command = [sys.executable, "-c", PRETEND, ROOT / "tools/environment.py", str(minor)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if f"3.{minor}" in DECLARED:
        assert (result.returncode, result.stderr) == (0, "")
    else:
        (line,) = result.stderr.splitlines()
        assert result.returncode == 1
        assert line.startswith("comity needs Python 3.14")
        assert f"is 3.{minor};" in line


def plan_of_make_up(directory, supported, *arguments):
    """Run `make -n up` with a `python3` that is too new, and with the `supported` names on the PATH."""
    (directory / "python3").write_text(
        f'#!/bin/sh\nexec {shlex.join([sys.executable, "-c", PRETEND])} "$1" 99\n'
    )
    (directory / "python3").chmod(0o755)
    for name in supported:
        (directory / name).symlink_to(sys.executable)
    # The PATH has nothing else.
    command = [
        "sh",
        "-c",
        'make=$(command -v make); PATH=$0 exec "$make" "$@"',
        directory,
        "-n",
        "up",
        f"VENV={directory}/venv",
        *arguments,
    ]
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", [f"python3.{minor}" for minor in range(30) if f"3.{minor}" in DECLARED])
def test_make_uses_a_supported_python_if_python3_is_too_new(name, tmp_path):
    assert f"\n{name} tools/environment.py" in plan_of_make_up(tmp_path, [name]).stdout


@pytest.mark.parametrize(("supported", "arguments"), [([], []), (["python3.14"], ["PYTHON=python3"])])
def test_make_stops_if_it_finds_no_python_or_is_given_a_wrong_one(supported, arguments, tmp_path):
    result = plan_of_make_up(tmp_path, supported, *arguments)
    assert result.returncode != 0
    assert "is 3.99; put python3.14 on the PATH" in result.stderr
