"""Run Valkey's tests against three nodes, and write docs/reference/compatibility.md.

    git clone https://github.com/valkey-io/valkey
    make compatibility VALKEY=valkey                           # needs tclsh and valkey-server
    make compatibility VALKEY=valkey ARGS="--only scan sort"   # keeps the results of the other units

The tests and their output (comity-logs/) stay in the Valkey clone. Each unit gets a new cluster.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path

import redis
from tests.compatibility.reasons import reason_of
from tests.compatibility.valkey_page import page, stored, units_of
from tests.compatibility.valkey_units import UNTAGGED, Unit, run
from tests.support.waiting import until

PAGE = Path(__file__).parents[2] / "docs/reference/compatibility.md"
RESULTS = Path(__file__).with_name("valkey_results.json")
TYPES = ("incr", "string", "hash", "list", "list-2", "list-3", "set", "zset", "stream", "stream-cgroups")
OTHERS = ("expire", "keyspace", "scan", "sort", "bitops", "bitfield", "geo", "hyperloglog", "dump", "multi")
NODE = ("scripting", "functions", "pubsub", "tracking", "introspection", "info", "querybuf")
UNITS = (*(f"type/{name}" for name in TYPES), *OTHERS, "protocol", *NODE, "maxmemory", *UNTAGGED)
PORTS_PER_UNIT = 250
"""A cluster listens at offsets 0, 100 and 200, and `runtest` just below the cluster."""
START_S = 60


@contextmanager
def server(command: list[str], port: int) -> Iterator[None]:
    """Run a server in a temporary directory, and enter once it accepts writes in database 9."""
    with (
        tempfile.TemporaryDirectory() as directory,
        subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as process,
        redis.Redis("127.0.0.1", port, socket_timeout=START_S) as client,
    ):

        def accepts_writes() -> object:
            assert process.poll() is None, f"{command} has exited"
            client.execute_command("SELECT", 9)
            return client.set("ready", 1)

        try:
            until("the server accepts writes", accepts_writes, START_S, retry_on=redis.RedisError)
            client.close()
            yield
        finally:
            process.terminate()


def run_unit(valkey: Path, name: str, first_port: int, reference: str) -> Unit:
    """Run a unit on a new cluster. If it ends early, count its tests on the reference server."""
    port = first_port + PORTS_PER_UNIT * UNITS.index(name)
    log = valkey / "comity-logs" / f"{name.replace('/', '-')}.log"
    log.parent.mkdir(exist_ok=True)
    with server([sys.executable, "-m", "comity", "up", "--base-port", str(port), "--data", "data"], port):
        unit = run(valkey, name, port, log)
    if not unit.broken:
        return unit
    with server([reference, "--bind", "127.0.0.1", "--port", str(port), "--save", ""], port):
        return unit.counted_against(run(valkey, name, port, log.with_suffix(".reference")))


def main() -> int:
    """Run the tests and write the page. Return 0 if every unit finishes and every failure has a reason."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("valkey", type=Path, help="a clone of valkey-io/valkey")
    parser.add_argument("--port", type=int, default=9001, help="the first port of the test clusters")
    parser.add_argument("--jobs", type=int, default=3, help="the number of units that run at once")
    parser.add_argument(
        "--reference", default="valkey-server", help="the server that counts the tests of an unfinished unit"
    )
    parser.add_argument(
        "--only", nargs="+", choices=UNITS, default=UNITS, metavar="UNIT", help="run only these units"
    )
    options = parser.parse_args()
    if not (options.valkey / "runtest").exists():
        parser.error(f"{options.valkey} is not a clone of Valkey: it has no runtest script")
    with ThreadPoolExecutor(options.jobs) as pool:
        runs = [
            pool.submit(run_unit, options.valkey, name, options.port, options.reference)
            for name in dict.fromkeys(options.only)
        ]
        for finished in as_completed(runs):
            unit = finished.result()
            print(f"{unit.name}: {unit.passed} of {unit.total} passed {unit.broken}", flush=True)
            units = units_of(RESULTS.read_text(encoding="utf-8")) | {unit.name: unit}
            shown = [units[name] for name in UNITS if name in units]
            RESULTS.write_text(stored(shown), encoding="utf-8")
            PAGE.write_text(page(shown), encoding="utf-8")
    print(PAGE)
    unknown = [name for unit in shown for name in unit.failed if not reason_of(name)]
    unknown += [f"{unit.name} ended early" for unit in shown if unit.broken]
    print("\n".join(["", "without a reason:", *unknown]) if unknown else "every failure has a reason")
    return 1 if unknown else 0


if __name__ == "__main__":
    sys.exit(main())
