"""Runs the examples in the README and the introductory pages, and compares the output that they show.

In a `console` block, the lines after a command must appear in its output in that order; `...` matches any
text. A `python` block runs as a program, and `print(...)  # text` must print that text. Ports and host names
are redirected to servers that the test starts.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from tests.support.local_cluster import COMITY, free_base
from tests.support.waiting import until

from comity.ops.local.data_dir import supervisor_pid

ROOT = Path(__file__).parents[2]
QUICK_START = "docs/getting-started/quick-start.md"
IMPORTING = "docs/getting-started/importing-data.md"
RESHARDING = "docs/developing/cluster-clients.md"
TESTING = "docs/developing/testing.md"
ETCD_RECIPES = "docs/getting-started/migrating-from-etcd.md"
"""tests/chaos/test_etcd_applications.py follows its steps."""
PAGES = [
    "README.md",
    *sorted(
        {str(page.relative_to(ROOT)) for page in ROOT.glob("docs/getting-started/*.md")} - {ETCD_RECIPES}
    ),
    *sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/concepts/*.md")),
    *sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/developing/*.md")),
    "docs/reference/modes.md",
    "docs/reference/python-api.md",
]
CUTOVER = "tests/integration/test_cutover.py"
LOCK = "tests/unit/client/test_lock_recipe.py"
NOT_RUN = {
    # The start of a command: why it cannot run here, and the file that covers it.
    "git clone ": ("needs the repository's URL", "tools/check_install.py"),
    "cd comity": ("needs the clone", "tools/check_install.py"),
    "python3.14 -m venv ": ("belongs to the installation", "tools/check_install.py"),
    ". .venv/bin/activate": ("belongs to the installation", "tools/check_install.py"),
    "pip install ": ("needs a package index", "tools/check_install.py"),
    "make up": ("installs packages and stays in the foreground", "tests/integration/test_make_up.py"),
    "make test": ("runs the test suite itself", ".ci/run"),
    "comity serve --gateway ": ("stays in the foreground", "tests/integration/test_gateway.py"),
    "comity import redis://old-host:6379 --url redis://127.0.0.1:7001,": ("stays in the foreground", CUTOVER),
    "comity import redis://127.0.0.1:7001 --url redis://old-host": ("stays in the foreground", CUTOVER),
    "comity cutover": ("needs a running import", CUTOVER),
    "// connection.mjs": ("needs BullMQ and a secure cluster", "tests/chaos/test_recipe.py"),
    "# sidekiq_redis.rb": ("needs Sidekiq and a secure cluster", "tests/chaos/test_recipe.py"),
    "MULTI\nSET lock ": ("needs a rival", LOCK),
    "SET lock ": ("needs a rival", LOCK),
    "peers = ": ("needs several hosts", "tests/integration/test_replicated_objects.py"),
    "store.remove_peer(": ("needs several hosts", "tests/integration/test_replicated_objects.py"),
    "python -c 'from glide_sync ": ("needs a package index", "tests/integration/test_glide.py"),
}
SOURCE_PORT = 7004
"""Before redirection, the port of the Redis server that stands in for `old-host`."""
RETRY_S = 30
PRELUDE = f"""
python() {{ {shlex.quote(sys.executable)} "$@"; }}
redis-cli() {{ command redis-cli --no-raw "$@"; }}
"""


def examples(page: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each example of a page as a shell command, with the output lines that the page shows."""
    text = (ROOT / page).read_text(encoding="utf-8")
    for language, block in re.findall(r"^ *```(\w*)\n(.*?)^ *```", text, re.DOTALL | re.MULTILINE):
        joined = block.replace("\\\n", "")
        if language == "python":
            yield f"python -c {shlex.quote(block)}", re.findall(r"print\(.*\)  # (.*)", block)
        elif language in ("py", "js", "ruby", "text"):  # A fragment, which needs an entry in NOT_RUN.
            yield block, []
        elif language == "sh":
            yield from ((command.strip(), []) for command in joined.splitlines())
        else:
            assert (language, block[:2]) == ("console", "$ "), f"{page} has a block that cannot be run"
            for example in f"\n{joined}".split("\n$ ")[1:]:
                command, *shown = example.splitlines()
                yield command, shown


def words_of(command: str, prelude: str) -> list[str]:
    """Return the process that runs an example. comity needs no shell, and so can start as a fork."""
    if not command.startswith("comity "):
        return ["bash", "-c", prelude + command]
    match shlex.split(command, comments=True)[1:]:
        case ["up", *words]:
            return [*COMITY, "up", *words, "--base-port", "7001"]
        case ["cli", *words]:
            return [*COMITY, "cli", "--no-raw", *words]
        case words:
            return [*COMITY, *words]


def matches(output: str, shown: list[str]) -> bool:
    lines = (" ".join(line.split()) for line in output.splitlines())
    patterns = (
        ".*".join(map(re.escape, " ".join(line.split()).split("..."))) for line in shown if line != "..."
    )
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Terminal:
    """Runs commands in its own directory, with the manual's ports moved to free ones."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "examples").symlink_to(ROOT / "examples")
        self.offset = free_base() - 7001
        self.prelude = PRELUDE
        url = self.redirect("redis://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")
        self.variables = {"COMITY_URL": url, "COLUMNS": "160", "no_proxy": "127.0.0.1"}

    def redirect(self, text: str) -> str:
        text = text.replace("old-host:6379", f"127.0.0.1:{SOURCE_PORT}").replace("new-host", "127.0.0.1")
        return re.sub(r"\b7[0-3]0[1-4]\b", lambda port: str(int(port[0]) + self.offset), text)

    def run(self, command: str, shown: list[str]) -> None:
        def succeeds() -> bool:
            done = subprocess.run(
                [self.redirect(word) for word in words_of(command, self.prelude)],
                cwd=self.directory,
                env=os.environ | self.variables,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=300,
                check=False,
            )
            report = f"{done.stdout}{done.stderr}exit code {done.returncode}; shown: {shown}"
            assert done.returncode == 0, report
            assert matches(done.stdout, list(map(self.redirect, shown))), report
            return True

        timeout_s = RETRY_S if "# retry until" in command else 0
        until(f"$ {command}", succeeds, timeout_s, retry_on=AssertionError, pause_s=0.2)

    def follow(self, page: str) -> None:
        for command, shown in examples(page):
            if not command.startswith(tuple(NOT_RUN)):
                self.run(command, shown)


@contextmanager
def terminal_in(directory: Path, *, has_redis: bool = True) -> Iterator[Terminal]:
    if has_redis and not (shutil.which("redis-cli") and shutil.which("redis-server")):
        pytest.skip("needs redis-cli and redis-server")
    terminal = Terminal(directory)
    try:
        yield terminal
    finally:
        if supervisor_pid(directory / "comity-data"):
            terminal.run("comity down", [])


@pytest.fixture(scope="module")
def terminal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    """A terminal with a running cluster, for the pages that assume one."""
    with terminal_in(tmp_path_factory.mktemp("manual")) as terminal:
        terminal.run("comity up --detach", [])
        yield terminal


def test_quick_start(tmp_path: Path) -> None:
    with terminal_in(tmp_path, has_redis=False) as terminal:
        del terminal.variables["COMITY_URL"]
        terminal.prelude += "redis-cli() { return 127; }\n"
        terminal.follow(QUICK_START)
        assert not supervisor_pid(tmp_path / "comity-data")


@pytest.mark.parametrize(
    "page", [page for page in PAGES if page not in (QUICK_START, IMPORTING, RESHARDING, TESTING)]
)
def test_examples_produce_the_output_shown(terminal: Terminal, page: str) -> None:
    if page.endswith("/databases.md"):  # It drops a database, which only a write creates.
        terminal.run("redis-cli -p 7001 -n 2 SET greeting hello", ["OK"])
    terminal.follow(page)


def test_importing_from_redis_and_its_rdb_file(terminal: Terminal) -> None:
    port = SOURCE_PORT + terminal.offset
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=terminal.directory, stdout=subprocess.DEVNULL) as server:
        try:
            retry = Retry(ConstantBackoff(0.1), 10 * RETRY_S)
            with redis.Redis("127.0.0.1", port, retry=retry) as source:
                source.mset({f"imported-{number}": number for number in range(1800)})
                source.save()
            terminal.follow(IMPORTING)
        finally:
            server.terminate()


def test_cluster_clients(tmp_path: Path) -> None:
    """This page reshards its cluster, so it cannot share one."""
    with terminal_in(tmp_path) as terminal:
        terminal.run("comity up --detach --cluster-ports", [])
        terminal.follow(RESHARDING)


def test_testing_an_application(tmp_path: Path) -> None:
    """This page starts its own node."""
    with terminal_in(tmp_path, has_redis=False) as terminal:
        terminal.follow(TESTING)
        assert not supervisor_pid(tmp_path / "test-node")


def test_every_exemption_is_used_and_covered_elsewhere() -> None:
    commands = [command for page in PAGES for command, _ in examples(page)]
    for start, (_, covered_by) in NOT_RUN.items():
        assert any(command.startswith(start) for command in commands), start
        assert (ROOT / covered_by).exists(), covered_by


def test_shown_lines_must_match_whole_lines_in_order() -> None:
    assert matches("a  1\nb\nc 15", ["...", "a ...", "c 15"])
    for shown in (["c 1"], ["b", "a 1"], ["b", "b"]):
        assert not matches("a  1\nb\nc 15", shown)
