"""Recording histories from threads, tasks and wrapped clients; the pytest plugin; the examples."""

import asyncio
import runpy
import threading
from pathlib import Path

import pytest
from hypothesis import find, settings
from hypothesis import strategies as st

from comity.checkers import CheckerError, History, Method, Outcome, PromiseBroken, Recording, read_history

pytest_plugins = ["pytester"]
EXAMPLES = Path(__file__).parents[3] / "examples"


class Store:
    """A key-value store that drops every third write if `forgets` is set."""

    def __init__(self, forgets: bool = False) -> None:
        self.values: dict[str, int] = {}
        self.forgets = forgets
        self.writes = 0

    def get(self, key: str) -> int | None:
        return self.values.get(key)

    def set(self, key: str, value: int) -> None:
        self.writes += 1
        if not (self.forgets and self.writes % 3 == 0):
            self.values[key] = value

    async def aget(self, key: str) -> int | None:
        await asyncio.sleep(0)
        return self.values.get(key)


METHODS = {"get": Method("read"), "set": Method("write", 0, 1), "aget": Method("read")}


def test_every_thread_is_a_process_and_wrapped_methods_are_operations() -> None:
    with Recording() as h:
        client = h.wrap(Store(), METHODS)
        client.set("x", 1)
        other = threading.Thread(target=lambda: client.get("x"))
        other.start()
        other.join()
    recorded = [(o.process, o.f, o.key, o.value, o.result) for o in h.history.operations]
    assert recorded == [(0, "write", "x", 1, 1), (1, "read", "x", None, 1)]
    h.assert_holds("register")


def test_recording_reads_its_clock_in_the_order_of_its_events(monkeypatch: pytest.MonkeyPatch) -> None:
    recording, is_locked = Recording(), []
    with monkeypatch.context() as patch:
        patch.setattr("time.monotonic_ns", lambda: is_locked.append(recording.recorder._lock.locked()) or 0)
        recording.call("read", "x", None, lambda: None)
    assert is_locked == [True, True]


def test_every_task_is_a_process() -> None:
    async def run() -> History:
        async with Recording() as h:
            client = h.wrap(Store(), METHODS)
            await asyncio.gather(client.aget("x"), client.aget("x"))
            assert await h.acall("read", "y", None, asyncio.sleep(0, 7)) == 7
        return h.history

    history = asyncio.run(run())
    assert sorted(str(o.process) for o in history.operations) == ["0", "1", "2"]
    assert history.operations[-1].result == 7


def test_exception_gives_unknown_outcome_unless_declared_definite() -> None:
    with Recording(definite=(KeyError,)) as h:
        with pytest.raises(KeyError), h.operation("write", "x", 1):
            raise KeyError
        with pytest.raises(OSError), h.operation("write", "x", 2):  # noqa: PT011
            raise OSError
        h.call("read", "x", None, lambda: 2)
    assert [(o.process, o.outcome) for o in h.history.operations] == [
        (0, Outcome.FAIL),
        (0, Outcome.INFO),
        (1, Outcome.OK),
    ]


def test_violation_names_the_model_and_recording_can_be_saved(tmp_path: Path) -> None:
    with Recording() as h:
        client = h.wrap(Store(forgets=True), METHODS)
        for value in range(3):
            client.set("x", value)
        client.get("x")
    with pytest.raises(PromiseBroken, match="not sequential") as broken:
        h.assert_holds("register", "sequential")
    assert broken.value.analysis.exit_status == 1
    h.save(tmp_path / "h.jsonl")
    assert len(read_history(tmp_path / "h.jsonl")) == 4


def test_recording_rejects_operations_beyond_its_limit() -> None:
    h = Recording(limit=1)
    h.call("read", "x", None, lambda: None)
    with pytest.raises(CheckerError, match="more than 1 operations"):
        h.call("read", "x", None, lambda: None)


@pytest.mark.slow
def test_hypothesis_shrinks_a_violating_workload() -> None:
    def breaks(workload: list[tuple[str, str]]) -> bool:
        with Recording() as h:
            client = h.wrap(Store(forgets=True), METHODS)
            for number, (f, key) in enumerate(workload):
                client.get(key) if f == "get" else client.set(key, number)
        return h.analyse("register").exit_status == 1

    steps = st.lists(st.tuples(st.sampled_from(["get", "set"]), st.sampled_from(["x", "y"])))
    smallest = find(steps, breaks, settings=settings(derandomize=True, database=None, max_examples=2_000))
    assert sorted(f for f, _ in smallest) == ["get", "set", "set", "set"]


@pytest.mark.slow
def test_plugin_fails_test_whose_history_violates_its_model(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CI", raising=False)  # In CI, pytest prints each failure again in its summary.
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.comity(type="register")
        def test_sound(comity_history):
            comity_history.call("write", "x", 1, lambda: 1)
            assert comity_history.call("read", "x", None, lambda: 1) == 1

        @pytest.mark.comity(type="register", model="sequential")
        def test_stale(comity_history):
            comity_history.call("write", "x", 1, lambda: 1)
            comity_history.call("read", "x", None, lambda: None)

        def test_idle(comity_history):
            pass

        @pytest.mark.comity(type="register")
        def test_without_the_fixture():
            pass

        @pytest.mark.comity(modle="pram")
        def test_misspelt(comity_history):
            comity_history.call("read", "x", None, lambda: None)

        def test_only_writes(comity_history):
            comity_history.call("write", "x", 1, lambda: 1)
        """
    )
    result = pytester.runpytest_subprocess("--comity-save", "kept", "-p", "no:xdist")
    result.assert_outcomes(passed=1, failed=5)
    result.stdout.fnmatch_lines(["*comity: the history is not sequential*"])
    assert result.stdout.str().count("these ordering constraints form a cycle") == 1
    result.stdout.fnmatch_lines(["*nothing was recorded, so nothing was tested*"])
    assert len(list((pytester.path / "kept").glob("*stale.jsonl"))) == 1
    assert len(list((pytester.path / "kept").glob("*stale.html"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["locked_dict", "sqlite_transactions"])
def test_example_runs_successfully(name: str) -> None:
    assert runpy.run_path(str(EXAMPLES / f"{name}.py"))["main"]() == 0


@pytest.mark.parametrize("definite", [(), (Exception,)])
def test_wrapped_call_that_returns_an_awaitable_is_indeterminate(definite) -> None:
    class Client:
        def set(self, key, value):
            return self

        def __await__(self):
            yield

    recording = Recording(definite)
    with pytest.raises(CheckerError, match="set returned an awaitable"):
        recording.wrap(Client(), {"set": Method("write", 0, 1)}).set("x", 1)
    assert [operation.outcome for operation in recording.history.operations] == [Outcome.INFO]
