"""The pytest plugin. Every run of pytest loads it, so each fixture imports what it needs when it is used.

`comity_store` and `comity_cluster` provide the servers of `comity.testing`. `comity_history` records the
operations of a test's clients, and checks the history once the test has passed:

    @pytest.mark.comity(type="register", model="linearizable")
    def test_readers_see_the_latest_write(comity_history):
        store = comity_history.wrap(connect(), {"get": Method("read"), "set": Method("write", 0, 1)})
        ...

With `--comity-save DIR`, a history that fails the check is saved in DIR together with an HTML report.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Generator, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from comity._aliases import MOVED

if TYPE_CHECKING:
    from comity.checkers.recording import Recording
    from comity.testing import Cluster, Store

_SESSION_STORE: pytest.StashKey[Store] = pytest.StashKey()
_RECORDING: pytest.StashKey[Any] = pytest.StashKey()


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
    """Register the --comity-save option."""
    parser.getgroup("comity").addoption(
        "--comity-save", metavar="DIR", help="Save histories that fail their consistency check in DIR."
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the `comity` marker."""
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


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Check the recorded history after the test's own assertions have passed."""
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
