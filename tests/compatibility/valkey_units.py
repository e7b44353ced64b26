"""Run one file of Valkey's tests, a unit, against a server, and parse the results."""

import os
import re
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.compatibility.reasons import SKIPPED

TAGS = "-needs:debug -needs:repl -needs:save -slow -large-memory"
UNIT_S = 1800
UNTAGGED = {"pubsubshard": 1, "acl": 1, "acl-v2": 1, "auth": 2}
"""Files that Valkey leaves out here as a whole -> how many of their blocks need no other server, or file."""
COLOURS = re.compile(r"\x1b\[[0-9;]*m")
FAILURE = re.compile(r"^\[err\]: (.*?)( in tests/\S+)?$", re.MULTILINE)


class Unit(NamedTuple):
    """The results of one Valkey test file."""

    name: str
    passed: int
    failed: list[str]
    skipped: list[str]
    broken: str = ""
    """The reason that the unit ended early, or "" if it finished."""
    unreached: int = 0
    """The number of tests that did not run because the unit ended early."""

    @property
    def total(self) -> int:
        """The number of tests that count: all that the runner does not skip."""
        return self.passed + len(self.failed) + self.unreached

    def counted_against(self, reference: Unit) -> Unit:
        """Return these results with the tests that only the reference server reached."""
        if reference.broken:
            raise RuntimeError(f"{self.name} also ends early on the reference server: {reference.broken}")
        return self._replace(unreached=max(0, reference.total - self.passed - len(self.failed)))


def parse(name: str, output: str) -> Unit:
    """Parse the output of `runtest`. An error outside a test ends its block, so the unit ends early."""
    during, end, _ = COLOURS.sub("", output).partition("The End")
    errors = FAILURE.findall(during)
    causes = re.findall(r"\[exception\]: Executing test client: (.*)", during)
    causes += [f"An error outside a test: {text}" for text, in_test in errors if not in_test]
    causes += [] if end else ["The unit did not finish in time"]
    failed = [text for text, in_test in errors if in_test]
    skipped = re.findall(r"^\[skip\]: (.*)$", during, re.MULTILINE)
    return Unit(name, during.count("[ok]:"), failed, skipped, causes[0] if causes else "")


def untagged(valkey: Path, unit: str) -> str:
    """Copy the first blocks of a test file within the clone, without the `external:skip` tag, and return the
    copy's name.
    """
    text = (valkey / f"tests/unit/{unit}.tcl").read_text(encoding="utf-8")
    blocks = text.split("\n}\n")[: UNTAGGED[unit]]
    copy = f"untagged-{unit}"
    found = "\n}\n".join([*blocks, ""]).replace("external:skip", "")
    (valkey / f"tests/unit/{copy}.tcl").write_text(found, encoding="utf-8")
    return copy


def run(valkey: Path, unit: str, port: int, log: Path) -> Unit:
    """Run a unit against the server on a port, and keep its output in a file.

    `runtest` takes a port for itself among the 32 below `port`.
    """
    file = untagged(valkey, unit) if unit in UNTAGGED else unit
    with tempfile.NamedTemporaryFile("w") as skips, log.open("wb") as output:
        skips.write("".join(f"/.*({pattern}).*\n" for pattern, _ in SKIPPED))
        skips.flush()
        command = ["./runtest", "--host", "127.0.0.1", "--port", str(port), "--baseport", str(port)]
        command += ["--tags", TAGS, "--durable", "--dont-clean", "--skipfile", skips.name]
        command += ["--single", f"unit/{file}"]
        with subprocess.Popen(command, cwd=valkey, stdout=output, start_new_session=True) as running:
            try:
                running.wait(UNIT_S)
            except subprocess.TimeoutExpired:
                os.killpg(running.pid, signal.SIGKILL)
    return parse(unit, log.read_text(encoding="utf-8", errors="replace"))
