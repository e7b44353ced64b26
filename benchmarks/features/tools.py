"""The command line: how quickly it starts, and its bulk transfers."""

import os
import resource
import subprocess
import sys
from functools import partial

from benchmarks.cliffs.options import THIS_BUILD
from benchmarks.cliffs.servers import settle
from benchmarks.every_command.measuring import Client
from benchmarks.features.bench import SETTLE_S, Bench, server_us

OPEN = "import comity, tempfile\nwith comity.open(tempfile.mkdtemp(dir='.')) as store: store.set('a', 1)"
LOAD_PIPELINE = 2000


def _program_us(bench: Bench, *words: str) -> float:
    """Run a program beside the node, and return its CPU time."""
    home = bench.node.server.home
    environment = os.environ | {"HOME": str(home), "COMITY_URL": bench.url, "PYTHONDONTWRITEBYTECODE": ""}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(words, cwd=home, env=environment, capture_output=True, text=True, check=False)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise SystemExit(f"{' '.join(words)} failed: {done.stderr or done.stdout}")
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1e6


def start(bench: Bench) -> None:
    """Short programs, from their start to their exit."""
    code = f"import redis; redis.from_url({bench.url!r}).get('a')"
    script = partial(_program_us, bench, sys.executable, "-c", code)
    for title, words, limit in (
        ("comity cli GET", (*THIS_BUILD, "cli", "GET", "a"), 2),
        ("comity status", (*THIS_BUILD, "status"), 2),
        ("comity.open, to the first reply", (sys.executable, "-c", OPEN), 6),
    ):
        program = partial(_program_us, bench, *words)
        program()  # This compiles the bytecode.
        bench.row(title, program, script, "a redis-py script", limit)


def _empty(client: Client) -> None:
    client("FLUSHALL", "SYNC")
    settle(client.server, SETTLE_S)


def bulk(bench: Bench) -> None:
    """A pipelined load, an export and an import."""
    node, valkey, count = bench.node, bench.valkey, bench.options.keys
    writes = [("SET", f"key:{number}", bench.random.randbytes(50).hex()) for number in range(count)]

    def load(client: Client) -> float:
        _empty(client)
        return server_us(client, lambda each: each.send(writes, LOAD_PIPELINE)) / count

    def tool(*words: str) -> float:
        before_us = node.cpu_us()
        tool_us = _program_us(bench, *THIS_BUILD, *words)
        settle(node.server, SETTLE_S)
        return (tool_us + node.cpu_us() - before_us) / count

    def export() -> float:
        (node.server.home / "out.rdb").unlink(missing_ok=True)
        return tool("export", "out.rdb")

    def import_dump() -> float:
        _empty(node)
        cost_us = tool("import", str(valkey.server.home / "dump.rdb"))
        assert node("DBSIZE") == count
        return cost_us

    def in_valkey(*command: str) -> float:
        return server_us(valkey, lambda each: each(*command)) / count

    title = f"Pipelined load of {count:,} keys, per key"
    bench.row(title, partial(load, node), partial(load, valkey), "Valkey", 10)
    bench.row(
        "comity export, tool and node, per key", export, partial(in_valkey, "SAVE"), "Valkey's SAVE", 60
    )
    reload = partial(in_valkey, "DEBUG", "RELOAD", "NOSAVE")
    bench.row("comity import, tool and node, per key", import_dump, reload, "Valkey's load", 90)
