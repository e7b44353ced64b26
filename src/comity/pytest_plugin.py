"""The pytest plugin. Every run of pytest loads it, so each fixture imports what it needs when it is used.

`comity_store` and `comity_cluster` provide the servers of `comity.testing`. `comity_history` records the
operations of a test's clients, and checks the history once the test has passed:

    @pytest.mark.comity(type="register", model="linearizable")
    def test_readers_see_the_latest_write(comity_history):
        store = comity_history.wrap(connect(), {"get": Method("read"), "set": Method("write", 0, 1)})
        ...

With `--comity-save DIR`, a history that fails the check is saved in DIR together with an HTML report.

A test that takes `comity_simulation` runs once for each of many seeds, on a new `SimulatedCluster`.
"""

from __future__ import annotations

import inspect
import os
import re
import shlex
import shutil
import sys
from collections.abc import Generator, Iterator, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import pytest

from comity._aliases import MOVED

if TYPE_CHECKING:
    from comity.blocks import SimulatedCluster
    from comity.checkers.recording import Recording
    from comity.testing import Cluster, Store

_SESSION_STORE: pytest.StashKey[Store] = pytest.StashKey()
_RECORDING: pytest.StashKey[Any] = pytest.StashKey()
_SEED_LOG: pytest.StashKey[tuple[int, str]] = pytest.StashKey()
_SIMULATION = "comity_simulation"
_SIMULATION_DEFAULTS = {"seeds": 20, "nodes": 3, "timeout_s": 600}


class _PlainFinder:
    """Finds comity's modules ahead of pytest's import hook."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.startswith("comity.") and name not in MOVED else None


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Keep pytest from rewriting comity's assertions, as it does in every package that has a plugin.

    It would ignore the installed bytecode, and spend seconds on compiling a thousand modules in each worker.
    """
    finder = _PlainFinder()
    sys.meta_path.insert(0, finder)

    def remove() -> None:
        if finder in sys.meta_path:
            sys.meta_path.remove(finder)

    early_config.add_cleanup(remove)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register comity's options."""
    group = parser.getgroup("comity")
    group.addoption("--comity-seed", type=int, metavar="N", help="Run simulations with this seed only.")
    group.addoption("--comity-seeds", type=int, metavar="N", help="Run simulations with the seeds 1 to N.")
    group.addoption(
        "--comity-faults",
        metavar="LIST",
        help="With --comity-seed, inject only the faults that a report lists, and run just once.",
    )
    group.addoption(
        "--comity-shrink",
        type=float,
        metavar="SECONDS",
        help="Spend about this long on leaving out a failure's needless faults (default: 20).",
    )
    group.addoption(
        "--comity-save", metavar="DIR", help="Save histories that fail their consistency check in DIR."
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register comity's markers, and check its options."""
    _chosen_faults(config)
    config.addinivalue_line(
        "markers", "comity_simulation(seeds=20, nodes=3, timeout_s=600): configure the fixture of that name."
    )
    config.addinivalue_line(
        "markers", "comity(type, model='linearizable'): check the recorded history against a model."
    )


@pytest.fixture
def comity_store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """Provide an empty store in memory, and set COMITY_URL to its `url`."""
    from comity.testing import Store

    is_shared = "comity_session_url" in request.fixturenames
    store = _replace_session_store(request.session) if is_shared else Store()
    monkeypatch.setenv("COMITY_URL", store.url)
    yield store
    if not is_shared:
        store.close()
    elif store.closed:
        _replace_session_store(request.session)


@pytest.fixture(scope="session")
def comity_session_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """Provide a URL that lasts for the session. A test that also uses `comity_store` has its store there."""
    from comity.testing import Store

    stash = request.session.stash
    stash[_SESSION_STORE] = Store()
    yield stash[_SESSION_STORE].url
    stash[_SESSION_STORE].close()


def _replace_session_store(session: pytest.Session) -> Store:
    from comity.testing import Store

    previous = session.stash[_SESSION_STORE]
    previous.close()
    store = session.stash[_SESSION_STORE] = Store(port=previous.port)
    return store


@pytest.fixture
def comity_cluster(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    """Provide a new cluster of three processes, and set COMITY_URL to its `url`."""
    from comity.testing import Cluster

    directory = tmp_path_factory.mktemp("comity")
    with Cluster(directory=directory) as cluster:
        monkeypatch.setenv("COMITY_URL", cluster.url)
        yield cluster
    for data in filter(Path.is_dir, directory.iterdir()):  # Only the logs are small enough to keep.
        shutil.rmtree(data)


@pytest.fixture
def comity_history(request: pytest.FixtureRequest) -> Recording:
    """Provide a `Recording` that is checked, as the `comity` marker specifies, after the test passes."""
    from comity.checkers.recording import Recording

    marker = request.node.get_closest_marker("comity")
    recording = Recording(tuple(marker.kwargs.get("definite", ())) if marker is not None else ())
    request.node.stash[_RECORDING] = recording
    return recording


class _ClusterOfEachSeed:
    """Stands in for the cluster until the test runs."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"{_SIMULATION} is a new cluster for each seed, so another fixture cannot use it"
        )


@pytest.fixture
def comity_simulation() -> Any:
    """Run the test, which may be `async def`, once for each seed, with a new `SimulatedCluster`."""
    return _ClusterOfEachSeed()


def _run_seeds(item: pytest.Function) -> None:
    __tracebackhide__ = True
    from asyncio import CancelledError

    from comity.blocks._arguments import integer
    from comity.blocks.programs.seeds import SHRINK_S, SeededTest

    marker, config = item.get_closest_marker(_SIMULATION), item.config
    options = _SIMULATION_DEFAULTS | dict(marker.kwargs if marker else {})
    if (marker and marker.args) or options.keys() != _SIMULATION_DEFAULTS.keys():
        pytest.fail(f"the marker {_SIMULATION} takes the keywords seeds, nodes and timeout_s", pytrace=False)
    parameters = inspect.signature(item.obj).parameters
    if _SIMULATION not in parameters:
        pytest.fail(f"the test itself must take the argument {_SIMULATION}", pytrace=False)
    if inspect.isasyncgenfunction(item.obj):
        pytest.fail("a test cannot contain `yield`", pytrace=False)
    arguments = {name: item.funcargs[name] for name in parameters if name in item.funcargs}

    def test(cluster: SimulatedCluster) -> None:
        result = item.obj(**arguments | {_SIMULATION: cluster})
        if inspect.iscoroutine(result):
            cluster.run_async(result, timeout_s=options["timeout_s"])

    seed, count = config.getoption("--comity-seed"), config.getoption("--comity-seeds")
    count = integer("seeds", options["seeds"] if count is None else count)
    shrink_s = config.getoption("--comity-shrink")
    SeededTest(
        test,
        options["nodes"],
        failures=(Exception, pytest.fail.Exception, BaseExceptionGroup, CancelledError, SystemExit),
        command=partial(_repeating_command, item),
        may_repeat=lambda error: "pytest-timeout" not in str(error),  # Its alarm rings only once.
        shrink_s=SHRINK_S if shrink_s is None else shrink_s,
        show_log=lambda seed, log: item.stash.__setitem__(_SEED_LOG, (seed, log)),
        reads_output=any(name.startswith(("capsys", "capfd", "capteesys")) for name in item.fixturenames),
    ).run(range(1, count + 1) if seed is None else [seed], _chosen_faults(config))


def _chosen_faults(config: pytest.Config) -> list[str] | None:
    if (text := config.getoption("--comity-faults")) is None:
        return None
    from comity.blocks.programs.selection import parse_labels

    if config.getoption("--comity-seed") is None:
        raise pytest.UsageError("--comity-faults needs --comity-seed")
    try:
        return parse_labels(text)
    except ValueError as error:
        raise pytest.UsageError(f"--comity-faults: {error}") from None


def _repeating_command(item: pytest.Item, seed: int, faults: Sequence[str] | None) -> str:
    from comity.blocks.programs.selection import format_labels

    path = os.path.relpath(item.path, item.config.invocation_params.dir)
    name = shlex.quote(f"{path}::{item.nodeid.partition('::')[2]}")
    command = f"pytest {name} --comity-seed={seed}"
    return command if faults is None else f"{command} --comity-faults={format_labels(faults)}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Replace the output that pytest has captured from all runs by that of the reported one."""
    report = yield
    if _SEED_LOG in item.stash:
        seed, log = item.stash[_SEED_LOG]
        mixed = {f"Captured {kind} call" for kind in ("log", "stdout", "stderr")}
        report.sections = [section for section in report.sections if section[0] not in mixed]
        notes = getattr(call.excinfo.value, "__notes__", ()) if call.excinfo else ()
        if notes and "comity: seed" not in report.longreprtext:  # As after `pytest.fail(pytrace=False)`.
            report.sections.insert(0, ("comity", notes[-1]))
        if log:
            report.sections.append((f"Captured log and output of seed {seed}", log))
        if report.when == "teardown":  # A plugin may run the test again.
            del item.stash[_SEED_LOG]
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Run a simulation's seeds, and check the recorded history after the test's assertions have passed."""
    if isinstance(item, pytest.Function) and _SIMULATION in item.fixturenames:
        # At this level, neither pytest-asyncio nor anyio gets to run the test on a loop of its own.
        item.runtest = partial(_run_seeds, item)  # type: ignore[method-assign]
    result = yield
    recording = item.stash.get(_RECORDING, None)
    if recording is not None:
        _check(item, recording)
    return result


def _check(item: pytest.Item, recording: Recording) -> None:
    from comity.checkers.inputs.shape import guess_type
    from comity.checkers.recording import PromiseBroken

    if not recording.history.operations:
        item.warn(pytest.PytestWarning("comity: nothing was recorded, so nothing was tested"))
        return
    marker = item.get_closest_marker("comity")
    options = dict(marker.kwargs) if marker is not None else {}
    data_type = options.get("type") or guess_type(recording.history)
    if data_type is None:
        pytest.fail("comity: cannot infer the data type; add @pytest.mark.comity(type=...)", pytrace=False)
    model = options.get("model") or (
        "strict-serializable" if data_type in {"list-append", "rw-register"} else "linearizable"
    )
    failure = ""
    try:
        recording.assert_holds(data_type, model, options.get("semantics"))
    except PromiseBroken as broken:
        failure = f"comity: {broken}{_save(item, recording, broken)}"
    if failure:  # Fail outside `except`, or pytest would print the witness once for each exception.
        pytest.fail(failure, pytrace=False)


def _save(item: pytest.Item, recording: Recording, broken: Any) -> str:
    """Save the history and a report if --comity-save is set; return a note for the failure message."""
    directory = item.config.getoption("--comity-save")
    if not directory:
        return "\n(pass --comity-save DIR to save the history and an HTML report)"
    from comity.checkers.report.html import write_page

    folder = Path(directory)
    folder.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"[^\w.-]+", "_", item.nodeid)[-120:]
    recording.save(folder / f"{name}.jsonl")
    write_page(folder / f"{name}.html", item.nodeid, recording.history, broken.analysis)
    return f"\nsaved: {folder / name}.jsonl and .html"
