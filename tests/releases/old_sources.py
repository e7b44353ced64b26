"""Files and documentation code blocks of a release, read from the git history.

`make test` must pass without the history, so only `slow` tests call these functions, and never on import.
"""

import fcntl
import functools
import io
import os
import re
import subprocess
import sys
import tarfile
import textwrap
from pathlib import Path

from comity.formats.versions import SUPPORTED

ROOT = Path(__file__).parents[2]
FORMATS = {
    "8432aa1": 1,
    "0da88543": 7,
    "4cec186f": 9,
    "b195f65a": 10,
    "109c340b": 11,
    "48b2b363": 12,
    "ad57317c": 13,
    "bb0b191e": 14,
    "31d36502": 15,
    "ede0750d": 16,
    "3084e94b": 17,
}
RELEASES = FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH = tuple(
    FORMATS
)
LAST = RELEASES[-1]
LAST_FORMAT = FORMATS[LAST]
LAST_WITH_OLDER_FORMAT = [release for release in RELEASES if FORMATS[release] < SUPPORTED.newest][-1]
"""An upgrade from this release changes the format, even while that of `LAST` is still the newest."""

_FENCED = re.compile(r"^ *```python\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
_INDENTED = re.compile(r"(?<=\n\n)    (?:from comity\S* import|import comity).*\n(?:    .*\n)*")


@functools.cache
def files_of(release, paths=("README.md", "docs", "examples")):
    """The files of a release under `paths`: path -> bytes."""
    command = ["git", "archive", release, *paths]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    assert done.returncode == 0, f"these tests need the full git history: {done.stderr.decode()}"
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        return {entry.name: archive.extractfile(entry).read() for entry in archive if entry.isfile()}


@functools.cache
def blocks_of(release):
    """The Python blocks of a release's Markdown files: "page#number" -> code. Fenced blocks come first."""
    blocks = {}
    for path, data in files_of(release).items():
        if path.endswith(".md"):
            text = data.decode()
            found = _FENCED.findall(text) + _INDENTED.findall(_FENCED.sub("", text))
            page = "library" if path == "docs/library/README.md" else Path(path).stem
            blocks |= {f"{page}#{n}": textwrap.dedent(code) for n, code in enumerate(found)}
    return blocks


def write_examples(release, directory):
    """Write the examples of a release to `directory`/examples."""
    for path, data in files_of(release).items():
        if path.startswith("examples/"):
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_bytes(data)


def environment_of(release):
    """The variables that make a node run a release. All tests share its source, and must not change it."""
    directory = ROOT / "build" / "releases" / release
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            archive = subprocess.check_output(["git", "archive", release, "src"], cwd=ROOT)
            subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
            compile_node(directory / "src")
            (directory / "complete").touch()
    return _variables_for(directory / "src")


def compile_node(source):
    """Write the bytecode of a node's modules, which nodes that start together would each compile."""
    program = "import comity.server.node, comity.protocols; comity.protocols.load()"
    subprocess.run([sys.executable, "-c", program], env=os.environ | _variables_for(source), check=True)


def _variables_for(source):
    return {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
