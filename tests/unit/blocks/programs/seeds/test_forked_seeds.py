"""Seeds in forks: they repeat, run side by side, hide no failure and leave no child."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.waiting import until

from comity.blocks.programs.seeds import pytest_seeds
from comity.blocks.programs.seeds.forked_seeds import Forking
from comity.blocks.programs.seeds.outcomes import Outcome

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks")
OPTIONS = ("--disable-plugin-autoload", "-p", "comity.pytest_plugin", "-rA", "--tb=short")
HEAD = """
import asyncio, contextvars, dataclasses, datetime, functools, os, random, sqlite3, threading, time, warnings
from unittest import mock
import pytest

pytestmark = pytest.mark.comity_simulation(seeds=3, nodes=1)

def seed_of(cluster):
    return int(repr(cluster).split(", ")[1].split()[1])
"""


@pytest.fixture
def run(pytester, monkeypatch):
    """Return a function that runs tests on three cores."""
    monkeypatch.setattr(pytest_seeds, "usable_cpus", lambda: 3)
    monkeypatch.delenv("PYTEST_XDIST_WORKER_COUNT", raising=False)

    def run(source, *options):
        pytester.makepyfile(test_it=HEAD + source)
        return pytester.runpytest_inprocess(*OPTIONS, *options)

    return run


def children_of(pid):
    found = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = path.read_text().rpartition(")")[2].split()[1]
        except OSError:
            continue
        found |= {int(path.parent.name)} if int(parent) == pid else set()
    return found


def test_seeds_run_side_by_side_but_are_yielded_in_order():
    reading, writing = os.pipe()

    def attempt(seed):
        if seed == 2:
            os.read(reading, 1)  # Only a later seed lets it end.
        if seed == 4:
            os.write(writing, b"!")
        if seed == 5:
            signal.pause()
        return Outcome(seed, None)

    before = children_of(os.getpid())
    outcomes = Forking(jobs=3).outcomes(attempt, range(1, 6))
    assert [next(outcomes).seed for _ in range(4)] == [1, 2, 3, 4]
    outcomes.close()
    assert children_of(os.getpid()) <= before
    os.close(reading)
    os.close(writing)


@pytest.mark.parametrize(("workers", "jobs"), [("1", 3), ("2", 1), ("8", 1)])
def test_workers_of_xdist_divide_the_cores(run, monkeypatch, workers, jobs):
    seen = []
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", workers)
    monkeypatch.setattr(pytest_seeds.SeededTest, "run", lambda test, *_: seen.append(test.forking.jobs))
    run("def test_it(comity_simulation): pass")
    assert seen == [jobs]


def test_seed_is_the_same_alone_and_after_a_test_that_failed(run):
    source = """
@functools.cache
def worker_id():
    return random.getrandbits(32)

@pytest.mark.parametrize("n", [1, 2])
def test_it(comity_simulation, n):
    worker_id()
    assert seed_of(comity_simulation) < 2, f"drew {random.random()}"
"""
    together, alone = run(source).stdout.str(), run(source, "--comity-seed=2", "-k2").stdout.str()
    drawn = re.findall(r"(?m)^E +AssertionError: drew (.*)", together + alone)
    assert drawn == drawn[:1] * 3
    assert "test_it.py:17: in test_it" in together
    assert re.search(r"(?m)^E +comity: seed 2 failed.*\nE +A second run of this seed was the same", together)


def test_fork_hides_no_way_to_fail_or_to_skip(run):
    result = run("""
class Picky(OSError):
    def __init__(self, first, second):
        self.lock = threading.Lock()

def throw(error):
    raise error

@pytest.mark.parametrize("end", [
    lambda: throw(Picky(1, 2)), lambda: throw(type("Local", (KeyError,), {})()),
    lambda: throw(ExceptionGroup("both", [Picky(1, 2), KeyError()])),
    lambda: __import__("ctypes").CDLL(None)._exit(0), lambda: __import__("ctypes").CDLL(None)["raise"](9),
    lambda: pytest.skip("not this one"), lambda: pytest.xfail("known"),
    pytest.param(lambda: throw(Picky(1, 2)), marks=pytest.mark.xfail(raises=Picky)),
    pytest.param(lambda: throw(Picky(1, 2)), marks=pytest.mark.xfail(raises=KeyError)),
])
async def test_it(comity_simulation, end):
    if seed_of(comity_simulation) == 2:
        end()
""")
    result.assert_outcomes(failed=6, skipped=1, xfailed=2)
    result.stdout.fnmatch_lines(["*ended with status=0*", "*ended by signal 9*", "*not this one*"])
    assert len(re.findall(r"(?m)^[E |]+To repeat it: .*--comity-seed=2", result.stdout.str())) >= 6


def test_what_a_test_collects_reaches_those_who_check_it(run, pytester):
    pytester.makepyfile(audit="count = 0\ndef note():\n    global count\n    count += 1")
    pytester.syspathinsert()
    result = run("""
from audit import note
seen, known = {"seeds": []}, set()
(soft := contextvars.ContextVar("soft")).set([])

@pytest.fixture
def spy():
    yield (spy := mock.Mock())
    spy.assert_not_called()

@pytest.fixture
def no_logs(caplog):
    yield
    assert not caplog.get_records("call")

async def test_collects(comity_simulation):
    seen["seeds"].append(seed_of(comity_simulation))

async def test_counts(comity_simulation):
    if seed_of(comity_simulation) == 3:
        note()

async def test_notes(comity_simulation):
    soft.get().append(1)

def test_checks():
    assert soft.get()
    assert (seen, note.__globals__["count"]) == ({"seeds": [1, 2, 3]}, 1)

async def test_calls(comity_simulation, spy):
    spy()

async def test_logs(comity_simulation, no_logs):
    __import__("logging").error("bad")

async def test_compares_seeds(comity_simulation):
    assert "id" not in known
    known.add("id")
""")
    result.assert_outcomes(passed=6, errors=2, failed=1)
    result.stdout.fnmatch_lines(["*seed 2 failed*", "*will NOT fail alone*the variable known*"])


def test_warnings_and_unraisable_errors_reach_pytest(run):
    source = """
class Own(UserWarning):
    def __del__(self):
        assert not self.args == ("fail",)

async def test_warns(comity_simulation):
    warnings.warn("look", Own)

async def test_finalizes(comity_simulation):
    Own("fail")
"""
    result = run(source, "-Werror::pytest.PytestUnraisableExceptionWarning")
    result.assert_outcomes(passed=1, failed=1)
    result.stdout.fnmatch_lines(["*Own: look*"])


def test_seeds_do_not_meet_in_files(run):
    result = run("""
@pytest.fixture
def database(tmp_path):
    sqlite3.connect(tmp_path / "db").execute("CREATE TABLE once (n UNIQUE)").connection.close()
    return tmp_path / "db"

def test_own_folder(comity_simulation, tmp_path):
    (tmp_path / "new").mkdir()

def test_prepared_folder(comity_simulation, database):
    with sqlite3.connect(database) as connection:
        connection.execute("INSERT INTO once VALUES (1)")

@pytest.mark.comity_simulation(seeds=6, nodes=1)
def test_fixed_path(comity_simulation):
    with open("log", "a") as log:
        print(seed_of(comity_simulation), end="", file=log, flush=True)
        comity_simulation.run(6 - seed_of(comity_simulation) + 0.1)
        print(seed_of(comity_simulation), end="", file=log)

def test_took_turns():
    with open("log") as log:
        assert log.read() == "112233445566"
""")
    result.assert_outcomes(passed=4)


def test_forks_get_libraries_and_stored_clocks_but_not_the_users_modules(run, pytester):
    (library := pytester.mkdir("site-packages")).joinpath("plain.py").touch()
    library.joinpath("configured.py").write_text("import settings")
    library.joinpath("reading.py").write_text("import os\nMODE = os.environ.get('MODE')")
    pytester.makepyfile(settings="")
    pytester.syspathinsert(library)
    result = run("""
import sys

@dataclasses.dataclass
class Row:
    at: object = dataclasses.field(default_factory=datetime.datetime.now)

async def test_plain(comity_simulation):
    assert ("plain" in sys.modules) == (seed_of(comity_simulation) > 1)
    assert Row().at.year == 2023
    import plain

async def test_configured(comity_simulation):
    assert "settings" not in sys.modules
    import configured

async def test_reading(comity_simulation):
    os.environ["MODE"] = "test"
    import reading
    assert reading.MODE == "test"
""")
    result.assert_outcomes(passed=3)


def test_report_says_if_the_seeds_shared_a_process(run):
    result = run("""
@pytest.fixture
def connection():
    yield (connection := sqlite3.connect(":memory:"))
    connection.close()

async def test_it(comity_simulation, connection):
    assert seed_of(comity_simulation) == 1
""")
    result.stdout.fnmatch_lines(["*shared one process, because the fixture connection holds*"])


@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGKILL, marks=pytest.mark.soak)])
def test_pytest_that_is_stopped_leaves_no_child(pytester, number):
    pytester.makepyfile(test_it=HEAD + "async def test_it(comity_simulation):\n    while True: pass")
    command = [sys.executable, "-m", "pytest", *OPTIONS]
    with subprocess.Popen(
        command,
        stdout=subprocess.DEVNULL,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as parent:

        def forks():
            return [each for each in children_of(parent.pid) if b"pytest" in command_of(each)]

        try:
            until("a fork", lambda: any(computed_ticks(each) > 5 for each in forks()), 120)
            (child,) = forks()
            parent.send_signal(number)
            parent.wait(120)
        finally:
            parent.kill()
    until("the fork's end", lambda: not command_of(child), 60)


def command_of(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


def computed_ticks(pid):
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11])
    except OSError:
        return 0
