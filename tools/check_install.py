"""Check that comity works after a plain `pip install`: python tools/check_install.py

Two new environments are made without the lock file. One gets the git URL of HEAD with the newest
dependencies. The other gets the wheel of the work tree with every dependency and extra at its lower bound,
beside arq, and runs `use_dependencies.py`. In each one, outside the checkout, `comity up` starts three nodes
and `count_across_failover.py` runs against them. Each also runs the examples of the building blocks, and the
second the simulations of the README and of the manual's page on protocols.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
import zipfile
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path

from comity.chaos.ports import reserve_block
from comity.ops.local.data_dir import PORTS

ROOT = Path(__file__).resolve().parent.parent
FAILOVER = ROOT / "tools" / "count_across_failover.py"
DEPENDENCIES = ROOT / "tools" / "use_dependencies.py"
EXAMPLE_RUNNER = ROOT / "tools" / "run_examples.py"
LIBRARY_PAGES = sorted((ROOT / "docs" / "library").glob("*.md"))
SIMULATIONS = (
    "--replication raft --seed 1",
    "--protocol relay.py --seeds 2 --jobs 2",
    "--protocol relay.py --mutants",
    "--protocol abd.py --mutants",
    "--protocol viewstamped.py --seed 0",
)
"""Options of `comity simulate` that must pass without the self-tests."""
ARQ = "arq==0.28.*"
STEP_TIMEOUT_S = 300
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "COMITY_"))
}
"""The environment without variables that could point to the checkout or to another cluster."""


class CheckError(Exception):
    """A step failed. The message includes its output."""


def run(*command: str | Path, cwd: Path, expected: int = 0) -> str:
    """Run a command that must exit with the code `expected`, and return its output."""
    words = [str(word) for word in command]
    # A file, not a pipe: `comity up --detach` leaves processes behind that could keep a pipe open.
    with tempfile.TemporaryFile("w+") as output:
        try:
            code = subprocess.call(
                words, cwd=cwd, env=ENVIRONMENT, stdout=output, stderr=output, timeout=STEP_TIMEOUT_S
            )
            problem = f"exited with {code}" if code != expected else ""
        except subprocess.TimeoutExpired:
            problem = f"did not end within {STEP_TIMEOUT_S} s"
        output.seek(0)
        text = output.read()
    if problem:
        raise CheckError(f"{' '.join(words)} {problem}:\n{text}")
    return text


def oldest() -> list[str]:
    """Return requirements for the oldest version of each dependency that pyproject.toml allows."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = chain.from_iterable(project["optional-dependencies"].values())
    requirements = [*project["dependencies"], *extras]
    if unbounded := [each for each in requirements if not re.match("[^;]*[>=]=", each)]:
        raise CheckError(f"pyproject.toml has no lower bound for {', '.join(unbounded)}")
    return [each.replace(">=", "==", 1) for each in requirements]


def free_base_port() -> int:
    """Reserve the ports of a three-node cluster, and return its `--base-port`."""
    return reserve_block([offset + node for _, offset in PORTS for node in range(3)])


def check_simulations(comity: Path, directory: Path) -> str:
    """Simulate a built-in protocol, a new one and the examples, and catch a built-in mutant."""
    run(comity, "new", "protocol", "relay", cwd=directory)
    for example in (ROOT / "examples" / "protocols").glob("*.py"):
        shutil.copy(example, directory)
    for options in SIMULATIONS:
        run(comity, "simulate", *options.split(), cwd=directory)
    mutant = "--mutant votes-for-anybody --seed 0 --no-shrink"
    if "VIOLATION of" not in run(comity, "simulate", *mutant.split(), cwd=directory, expected=1):
        raise CheckError(f"comity simulate {mutant} reports no violation")
    return f"{len(SIMULATIONS) + 1} simulations ran"


def check(python: str, requirements: list[str], directory: Path, has_extras: bool) -> str:
    """Install into a new environment, run the programs against new clusters, and return their reports."""
    directory.mkdir()
    run(python, "-m", "venv", "--without-pip", "venv", cwd=directory)
    installed, comity = directory / "venv/bin/python", directory / "venv/bin/comity"
    pip = (sys.executable, "-m", "pip", "--python", installed)
    run(*pip, "install", "--quiet", "--no-compile", *requirements, cwd=directory)
    run(*pip, "check", cwd=directory)
    run(comity, "manual", "operating/disaster-recovery", cwd=directory)
    run(comity, "manual", "changelog", cwd=directory)
    program = shutil.copy(EXAMPLE_RUNNER, directory)
    reports = [run(installed, program, *LIBRARY_PAGES, cwd=directory).splitlines()[-1]]
    if has_extras:
        program = shutil.copy(DEPENDENCIES, directory)
        reports.append(run(installed, program, str(free_base_port()), cwd=directory).strip())
        reports.append(check_simulations(comity, directory))
    program, port = shutil.copy(FAILOVER, directory), str(free_base_port())
    try:
        run(comity, "up", "--detach", "--no-restart", "--base-port", port, cwd=directory)
        return "; ".join([run(installed, program, port, cwd=directory).strip(), *reports])
    except CheckError as error:
        log = directory / "comity-data/up.log"
        raise CheckError(f"{error}\n{log.read_text()[-4000:] if log.exists() else ''}") from None
    finally:
        if (directory / "comity-data").exists():
            run(comity, "down", cwd=directory)


def main() -> int:
    """Return 0 if every installation works."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--python", default=sys.executable, help="the Python of the new environments")
    python = os.path.abspath(shutil.which(given := parser.parse_args().python) or given)
    began_s, failed = time.monotonic(), False
    with tempfile.TemporaryDirectory(prefix="comity-install-") as name, ThreadPoolExecutor(2) as pool:
        folder = Path(name)
        run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", ROOT, cwd=folder)
        (wheel,) = folder.glob("comity-*.whl")
        if not zipfile.Path(wheel, "comity/py.typed").exists():
            raise CheckError("the wheel has no py.typed, so type checkers would ignore its annotations")
        if zipfile.Path(wheel, "comity_selftest/").exists():
            raise CheckError("the wheel contains the self-tests")
        url = f"git+{ROOT.as_uri()}"
        installations = {
            "wheel, oldest, with arq and extras": ([str(wheel), *oldest(), ARQ], True),
            "git URL, newest": ([url], False),
        }
        checks = {
            title: pool.submit(check, python, requirements, folder / str(at), has_extras)
            for at, (title, (requirements, has_extras)) in enumerate(installations.items())
        }
        for title, result in checks.items():
            try:
                print(f"ok      {title}: {result.result()}", flush=True)
            except CheckError as error:
                failed = True
                print(f"FAILED  {title}: {error}", flush=True)
    print(f"{len(checks)} installations checked in {time.monotonic() - began_s:.0f} s")
    return int(failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except CheckError as failure:
        sys.exit(str(failure))
