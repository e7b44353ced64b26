"""Shared test configuration: a deterministic Hypothesis profile, test tiers, and `--rewrite`."""

import gc
import re
import sys
from contextlib import ExitStack
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from comity.simulator.extension import extended_by
from comity_selftest import SUITE

ROOT = str(Path(__file__).parent.parent)
if ROOT not in sys.path:
    sys.path.insert(0, ROOT)  # so that test modules can share code as `tests.support.<module>`

pytest_plugins = [
    "pytester",
    "tests.collection_order",
    "tests.cpu_times",
    "tests.forks",
    "tests.isolation",
    "tests.process_logs",
    "tests.process_timeouts",
    "tests.shared_clusters",
    "tests.skip_policy",
    "tests.soak_cases",
    "tests.stalls",
]

# Tests in these folders are marked `processes`, unless they are marked `no_processes`.
PROCESS_FOLDERS = tuple(
    Path(ROOT, "tests", name) for name in ("attacks", "chaos", "integration", "power_cuts")
)
# Tests in these folders start processes, or simulate clusters or programs. They are slow unless `smoke`.
SLOW_FOLDERS = (*PROCESS_FOLDERS, Path(ROOT, "tests", "simulation"), Path(ROOT, "tests/unit/blocks/programs"))

settings.register_profile(
    "comity", derandomize=True, deadline=None, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("comity")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="write golden files anew instead of comparing")
    parser.addoption(
        "--scrape-interval", type=int, metavar="SECONDS", help="scale down the soak test of Prometheus"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Give every simulation the self-tests' workloads, mutants and checks, except in `comity simulate`."""
    stack = ExitStack()
    stack.enter_context(extended_by(SUITE))
    config.add_cleanup(stack.close)


@cache
def _is_in(folders: tuple[Path, ...], path: Path) -> bool:
    return any(map(path.is_relative_to, folders))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` from importing files that have only slow tests."""
    if not collection_path.match("test_*.py") or config.getoption("markexpr") != "not slow and not soak":
        return None
    source = collection_path.read_bytes()
    if _is_in(SLOW_FOLDERS, collection_path):
        return b"smoke" not in source or None
    return bool(re.search(rb"^pytestmark = .*mark\.(slow|soak)\b", source, re.MULTILINE)) or None


def pytest_itemcollected(item: pytest.Item) -> None:
    for tier in ("slow", "soak"):
        if item.get_closest_marker(f"{tier}_after_first") and any(item.callspec.indices.values()):
            item.add_marker(tier)
    if _is_in(SLOW_FOLDERS, item.path) and not item.get_closest_marker("smoke"):
        item.add_marker(pytest.mark.slow)
    if _is_in(PROCESS_FOLDERS, item.path) and not item.get_closest_marker("no_processes"):
        item.add_marker(pytest.mark.processes)
    if item.path.name == "test_mutants.py" or item.get_closest_marker("all_mutants"):
        item.add_marker(pytest.mark.mutants)


def pytest_collection() -> None:
    """Pause the garbage collector while the tests are collected, which frees almost nothing."""
    # Hypothesis's first example searches the heap for the owner of a generator, which must not be frozen yet.
    given(st.none())(lambda _: None)()
    gc.set_threshold(1_000_000)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from walking all imported modules and collected tests again and again."""
    if "comity.simulator.simulation" in sys.modules:
        import_module(SUITE)  # Imported during a test, the mutants would keep what that test has patched.
    gc.freeze()
    gc.set_threshold(10_000, 10, 20)


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    """Whether golden files are to be written anew (`pytest --rewrite`)."""
    return bool(request.config.getoption("--rewrite"))


@pytest.fixture
def state_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the self-tests' `state_checks` observe the in-memory clusters of a generated test."""
    monkeypatch.setattr("tests.support.memory_cluster.Cluster.has_state_checks", True)
