"""The CPU time per key of the steps that move a whole data set, for the tool and one node together."""

import json
import os
import random
import resource
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from benchmarks.cliffs.connection import Command, flat, wait_for
from benchmarks.cliffs.servers import Program, Server, comity, peer, process_cpu_us, settle
from benchmarks.scale.load import Figures, Round, System, reshard

KEYS = 100_000
VALUE_BYTES, ELEMENTS = 100, 10
SOURCE_SETTINGS = ("--appendonly", "no", "--repl-diskless-sync-delay", 0)


def _write(number: int, rng: random.Random, is_mixed: bool) -> Command:
    """Return the command that creates a key. In the mix, one in five is a collection, and two have a TTL."""
    key, kind = f"key:{number}", number % 20
    if not is_mixed or kind >= 4:
        return "SET", key, rng.randbytes(VALUE_BYTES), *["EX", 86_400] * (is_mixed and kind >= 12)
    elements = [rng.randbytes(20) for _ in range(ELEMENTS)]
    name = ("HSET", "ZADD", "RPUSH", "SADD")[kind]
    return name, key, *(flat(enumerate(elements)) if kind < 2 else elements)


@contextmanager
def _source(port: int, keys: int, is_mixed: bool) -> Iterator[Server]:
    rng = random.Random(0)
    with peer("valkey", port, settings=SOURCE_SETTINGS) as source, closing(source.connect()) as connection:
        for first in range(0, keys, 1000):
            connection.pipeline([_write(n, rng, is_mixed) for n in range(first, min(first + 1000, keys))])
        connection("SAVE")
        yield source


class Steps:
    """Runs the tools of one build against a node. Each step returns the tool's CPU time."""

    def __init__(self, program: Program, server: Server) -> None:
        self._program, self._server = program, server
        login = f"s://admin:{server.admin_login[0][2]}@" if server.tls else "://"
        self._environment = {
            **os.environ,
            "HOME": str(server.home),
            "COMITY_URL": f"redis{login}127.0.0.1:{server.ports[0]}",
            **({"COMITY_CA": "data/secrets/ca.crt", "KEY": os.urandom(32).hex()} if server.tls else {}),
        }
        self.backup = (f"file://{server.home}/backup", *["--encryption-key=env:KEY"] * bool(server.tls))

    @contextmanager
    def _started(self, *words: object) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            [*self._program, *map(str, words)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self._server.home,
            env=self._environment,
        ) as process:
            try:
                yield process
            finally:
                process.terminate()
                process.wait()

    def run(self, *words: object) -> float:
        """Run a tool to its end."""
        before_s: float = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        with self._started(*words) as process:
            output, _ = process.communicate()
        assert not process.returncode, output
        return (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s) * 1e6

    def back_up(self) -> float:
        """Run a backup until its first recovery point."""

        def has_point() -> object:
            time.sleep(0.2)
            return (json.loads(self._server.admin("COMITY.BACKUP")) or {}).get("newest_ms")

        with self._started("backup", "run", *self.backup, "--rate=100gb", "--verify-every=never") as process:
            wait_for(has_point, "the backup")
            return process_cpu_us(process.pid)

    def follow(self, source: Server) -> float:
        """Run `import --follow` until its first copy is complete."""
        with self._started("import", f"redis://127.0.0.1:{source.ports[0]}", "--follow", "--json") as process:
            line = ""
            for line in process.stdout or ():
                if line.startswith("{") and json.loads(line)["phase"] == "following":
                    return process_cpu_us(process.pid)
        raise AssertionError(line)

    def reshard(self) -> float:
        """Split the keys into four shards."""
        reshard(self._server, 4)
        return 0

    def cost(self, step: Callable[..., float], *arguments: object) -> float:
        """Return the CPU time of the tool and the node, with the work that the step leaves behind."""
        before = sum(self._server.cpu_us())
        own = step(*arguments)
        settle(self._server, 30)
        return own + sum(self._server.cpu_us()) - before


def _costs(program: Program, port: int, source: Server, secure: bool) -> Figures:
    keys = source.admin("DBSIZE")
    with comity(program, port, 1, secure=secure) as server:
        steps = Steps(program, server)
        restore = (steps.run, "restore", *steps.backup)
        costs = {
            "import": steps.cost(steps.run, "import", source.home / "dump.rdb"),
            "export": steps.cost(steps.run, "export", "out.rdb"),
            "backup": steps.cost(steps.back_up),
            "restore": steps.cost(*restore, "--data=restored", *["--data-key=env:KEY"] * secure),
            "reshard": steps.cost(steps.reshard),
            "online restore": steps.cost(*restore, "--database=0", "--as-database=1"),
        }
        with closing(server.connect()) as connection:
            replies = connection.pipeline([*server.admin_login, ("DBSIZE",), ("SELECT", 1), ("DBSIZE",)])
        assert replies[-3::2] == [keys, keys], replies
    with comity(program, port, 1, secure=secure) as server:
        steps = Steps(program, server)
        costs["first copy"] = steps.cost(steps.follow, source)
        assert server.admin("DBSIZE") == keys
    return costs


@contextmanager
def whole_data_set(system: System, port: int, is_mixed: bool) -> Iterator[Round]:
    """Move strings, or a mix of types with TLS and encryption. The cost of moving one key is subtracted."""
    with _source(port + 1, KEYS, is_mixed) as source, _source(port + 2, 1, is_mixed) as one_key:

        def measure() -> Figures:
            # In each round, because starting a tool costs as much as some steps, and that cost drifts.
            fixed, costs = (_costs(system, port, each, is_mixed) for each in (one_key, source))
            return {f"{step} (µs)": (cost - fixed[step]) / KEYS for step, cost in costs.items()}

        yield measure
