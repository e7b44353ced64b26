"""Run Valkey's tests against three nodes, and write docs/reference/compatibility.md.

    git clone https://github.com/valkey-io/valkey
    python -m tests.compatibility valkey                    # needs tclsh; 15 minutes on an idle machine
    python -m tests.compatibility valkey --only scan sort   # keeps the results of the other units

The tests stay in the Valkey clone.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import redis
from tests.compatibility.reasons import SKIPPED, reason_of

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/reference/compatibility.md"
TAGS = "-needs:debug -needs:repl -needs:save -slow -large-memory"
UNIT_S = 300
TYPES = ("incr", "string", "hash", "list", "list-2", "list-3", "set", "zset", "stream", "stream-cgroups")
OTHERS = ("expire", "keyspace", "scan", "sort", "bitops", "bitfield", "geo", "hyperloglog", "dump", "multi")
NODE = ("scripting", "functions", "pubsub", "pubsubshard", "tracking", "introspection", "info", "querybuf")
UNTAGGED = {"acl": 1, "acl-v2": 1, "auth": 2}
"""Files that Valkey leaves out here as a whole -> how many of their blocks need no other server, or file."""
UNITS = (*(f"type/{name}" for name in TYPES), *OTHERS, "protocol", *NODE, "maxmemory", *UNTAGGED)
COLOURS = re.compile(r"\x1b\[[0-9;]*m")
EARLY = "*unit ended early*"
COUNTS = re.compile(r"^\| (\S+) \| (\d+) \| \d+ \| (\d+) \|$", re.MULTILINE)
REASONS = re.compile(r"^\| (\S+) \| (.+) \| (.*) \|$", re.MULTILINE)

HEAD = """# Valkey test suite results

This page lists the results of Valkey's command tests against a three-node comity cluster.
{passed:,} of {run:,} tests pass. `python -m tests.compatibility VALKEY_CLONE` runs them and writes this page.

The runner calls `./runtest --host --port --singledb` with the tags
`{tags}`.

- Valkey skips the tests that inspect its own process (`external:skip`). These are all of `info` and
  `maxmemory`, and parts of other units.
- In `acl`, `acl-v2` and `auth`, only the blocks that need no ACL file are run.
- If a unit ends early, its remaining tests are not counted.

## Results by unit

| Unit | Passed | Failed | Skipped |
|---|---|---|---|
"""


class Unit(NamedTuple):
    """The results of one Valkey test file."""

    name: str
    passed: int
    failed: list[str]
    skipped: int
    broken: str
    """The reason that the unit ended early, or "" if it finished."""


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


def run(valkey: Path, unit: str, port: int, skips: Path) -> Unit:
    """Run one Valkey test file and parse its results."""
    file = untagged(valkey, unit) if unit in UNTAGGED else unit
    command = ["./runtest", "--host", "127.0.0.1", "--port", str(port), "--singledb", "--tags", TAGS]
    command += ["--durable", "--skipfile", str(skips), "--single", f"unit/{file}"]
    with subprocess.Popen(command, cwd=valkey, stdout=subprocess.PIPE, start_new_session=True) as running:
        try:
            output, broken = running.communicate(timeout=UNIT_S)[0], ""
        except subprocess.TimeoutExpired as error:
            output, broken = error.stdout or b"", f"timed out after {UNIT_S} s"
            os.killpg(running.pid, signal.SIGKILL)  # The next unit needs the same ports.
    text = COLOURS.sub("", output.decode("utf-8", "replace"))
    during, _, _ = text.partition("The End")
    failed = list(re.findall(r"\[err\]: (.*?) in tests/", during))
    if found := re.search(r"\[exception\]: Executing test client: (.*)", text):
        broken = found[1]
    return Unit(unit, during.count("[ok]:"), failed, during.count("[skip]:"), broken)


def settle(port: int) -> None:
    """Reset settings that the previous unit may have changed."""
    client = redis.Redis(port=port)
    for _ in range(100):
        try:
            client.config_set("busy-reply-threshold", 5000, "maxmemory", 0)
            client.config_set("maxmemory-policy", "noeviction", "acllog-max-len", 128)
            return
        except redis.ResponseError:  # The cluster format is not finalized yet.
            time.sleep(0.1)


def page(units: list[Unit]) -> str:
    """Render the results as the Markdown page."""
    passed = sum(unit.passed for unit in units)
    lines = [HEAD.format(tags=TAGS, passed=passed, run=passed + sum(len(unit.failed) for unit in units))]
    lines += [f"| {unit.name} | {unit.passed} | {len(unit.failed)} | {unit.skipped} |\n" for unit in units]
    lines.append("\n## Failing tests\n\n| Unit | Test | Reason |\n|---|---|---|\n")
    for unit in units:
        shown = [(name, reason_of(name)) for name in unit.failed]
        shown += [(EARLY, unit.broken)] if unit.broken else []
        lines += [
            f"| {unit.name} | {name.replace('|', chr(92) + '|')} | {reason} |\n" for name, reason in shown
        ]
    return "".join(lines)


def units_of(text: str) -> dict[str, Unit]:
    """Parse the results from an existing page."""
    counts, _, reasons = text.partition("## Failing tests")
    units = {name: Unit(name, int(ok), [], int(skipped), "") for name, ok, skipped in COUNTS.findall(counts)}
    for name, test, reason in REASONS.findall(reasons):
        if test == EARLY:
            units[name] = units[name]._replace(broken=reason)
        elif name in units:
            units[name].failed.append(test.replace("\\|", "|"))
    return units


def main() -> int:
    """Run the tests and write the page. Return 0 if every failure has a known reason."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("valkey", type=Path, help="a clone of valkey-io/valkey")
    parser.add_argument("--port", type=int, default=9001, help="the first port of the test cluster")
    parser.add_argument(
        "--only", nargs="+", choices=UNITS, default=UNITS, metavar="UNIT", help="run only these units"
    )
    options = parser.parse_args()
    if not (options.valkey / "runtest").exists():
        parser.error(f"{options.valkey} is not a clone of Valkey: it has no runtest script")
    units = units_of(PAGE.read_text(encoding="utf-8"))
    with tempfile.TemporaryDirectory() as directory:
        skips = Path(directory) / "skips"
        skips.write_text("".join(f"/.*({pattern}).*\n" for pattern in SKIPPED).replace("(^", "("))
        command = [sys.executable, "-m", "comity", "up", "--base-port", str(options.port)]
        nodes = subprocess.Popen([*command, "--data", f"{directory}/data"], stdout=subprocess.PIPE, text=True)
        assert nodes.stdout is not None
        try:
            if not nodes.stdout.readline().startswith("ready "):
                return 1
            for name in options.only:
                settle(options.port)
                unit = units[name] = run(options.valkey, name, options.port, skips)
                print(f"{name}: {unit.passed} passed, {len(unit.failed)} failed {unit.broken}", flush=True)
        finally:
            nodes.terminate()
            nodes.wait()
    shown = [units[name] for name in UNITS if name in units]
    PAGE.write_text(page(shown), encoding="utf-8")
    print(PAGE)
    unknown = [name for unit in shown for name in unit.failed if not reason_of(name)]
    print("\n".join(["", "without a reason:", *unknown]) if unknown else "every failure has a reason")
    return 1 if unknown else 0


if __name__ == "__main__":
    sys.exit(main())
