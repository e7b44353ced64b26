"""Runs a test of pytest for each seed, and decides from its fixtures how far the seeds can be kept apart."""

import inspect
import os
import re
import shlex
import sys
from annotationlib import Format
from asyncio import CancelledError
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from comity.blocks._arguments import integer
from comity.blocks.cluster import SimulatedCluster
from comity.blocks.programs.core.selection import format_labels
from comity.blocks.programs.seeds.forked_seeds import RENDERED, Forking
from comity.blocks.programs.seeds.forks import can_fork
from comity.blocks.programs.seeds.plain_tests import calls_run_async, run_plain
from comity.blocks.programs.seeds.seed_files import new_folder, restorable
from comity.blocks.programs.seeds.seed_memory import Snapshot
from comity.blocks.programs.seeds.seeds import SHRINK_S, SeededTest
from comity.blocks.programs.seeds.stand_ins import message_of
from comity.system.limits import usable_cpus

FIXTURE = "comity_simulation"
_DEFAULTS: dict[str, Any] = {"seeds": 20, "nodes": 3, "timeout_s": 600, "fork": None}
_RECORDERS = frozenset({"caplog", "capsys", "capsysbinary", "capteesys", "recwarn"})
"""In a fork, these record for the test, but not for another fixture."""
_FOR_THE_PARENT = frozenset(
    {"capfd", "capfdbinary", "comity_history", "record_property", "request", "subtests"}
)
"""Through these, a test acts on pytest's own process."""
_NOTE = "<comity's report>"
"""Holds the place of the report, which is known only after the fork that renders the error has ended."""


class SimulatedItem:
    """A test that takes the fixture. `fixtures` are those of its scope that have been set up, in order."""

    def __init__(self, item: pytest.Function, fixtures: Sequence[pytest.FixtureDef[object]]) -> None:
        __tracebackhide__ = True
        marker = item.get_closest_marker(FIXTURE)
        self._item, self._fixtures = item, fixtures
        self._options = _DEFAULTS | dict(marker.kwargs if marker else {})
        if (marker and marker.args) or self._options.keys() != _DEFAULTS.keys():
            keywords = "seeds, nodes, timeout_s and fork"
            pytest.fail(f"the marker {FIXTURE} takes the keywords {keywords}", pytrace=False)
        parameters = inspect.signature(item.obj, annotation_format=Format.FORWARDREF).parameters
        if FIXTURE not in parameters:
            pytest.fail(f"the test itself must take the argument {FIXTURE}", pytrace=False)
        if inspect.isasyncgenfunction(item.obj):
            pytest.fail("a test cannot contain `yield`", pytrace=False)
        self._arguments = {name: item.funcargs[name] for name in parameters if name in item.funcargs}
        self._is_plain = not (
            inspect.iscoroutinefunction(item.obj) or calls_run_async([item.obj, *self._arguments.values()])
        )
        self._log: tuple[int, str] | None = None

    def run(self, faults: Sequence[str] | None) -> None:
        """Raise the error of the first seed that fails."""
        __tracebackhide__ = True
        item, option = self._item, self._item.config.getoption
        seed, count, shrink_s = map(option, ("--comity-seed", "--comity-seeds", "--comity-shrink"))
        count = integer("seeds", self._options["seeds"] if count is None else count)
        fixtures = {f"the fixture {name}": value for name, value in item.funcargs.items()}
        snapshot = Snapshot(fixtures | self._variables())
        obstacle = self._obstacle_to_forks(fixtures, snapshot)
        own_folder, forking, restore = self._own_folder(), None, None
        with ExitStack() as stack:
            # With its faults, a seed runs just once, and so it can run here, where any debugger works.
            if obstacle is None and faults is None:
                changed = snapshot.changed if self._options["fork"] is None else lambda: None
                forking = Forking(self._jobs(), own_folder, changed, self._render)
            if obstacle is None and own_folder is None and (shared := self._restorable_folder()):
                restore = stack.enter_context(restorable(shared))
            SeededTest(
                partial(self._test, own_folder, restore),
                self._options["nodes"],
                failures=(Exception, pytest.fail.Exception, BaseExceptionGroup, CancelledError, SystemExit),
                command=self._command,
                may_repeat=lambda error: "pytest-timeout" not in message_of(error),  # It rings only once.
                shrink_s=SHRINK_S if shrink_s is None else shrink_s,
                show_log=self._keep_log,
                reads_output=any(name.startswith(("capsys", "capfd", "capteesys")) for name in item.funcargs),
                forking=forking,
                why_unforked=obstacle,
            ).run(range(1, count + 1) if seed is None else [seed], faults)

    def _test(
        self, own_folder: Path | None, restore: Callable[[], None] | None, cluster: SimulatedCluster
    ) -> None:
        __tracebackhide__ = True
        arguments = self._arguments | {FIXTURE: cluster}
        with ExitStack() as stack:
            if own_folder is not None:
                seed = cluster._cluster.case.seed  # noqa: SLF001
                arguments["tmp_path"] = stack.enter_context(new_folder(own_folder, seed))
            if restore is not None:
                restore()
            test = partial(self._item.obj, **arguments)
            program = run_plain(cluster._loop, test) if self._is_plain else test()  # noqa: SLF001
            if inspect.iscoroutine(program):
                cluster.run_async(program, timeout_s=self._options["timeout_s"])

    # -- keeping the seeds apart

    def _variables(self) -> dict[str, object]:
        """Return the places besides fixtures where the test may collect something, by their names."""
        item = self._item
        own = {f"the variable {name}": it for name, it in vars(item.module).items() if name[:2] != "__"}
        plugins = [each for each in item.config.pluginmanager.get_plugins() if isinstance(each, ModuleType)]
        modules = {f"a variable of {each.__name__}": each for each in (item.module, *plugins)}
        functions = {name: own.pop(name) for name in list(own) if inspect.isroutine(own[name])}
        return own | {"its instance": item.instance} | modules | functions

    def _obstacle_to_forks(self, fixtures: dict[str, object], snapshot: Snapshot) -> str | None:
        """Return why the seeds must run in pytest's own process, as a clause."""
        config, choice = self._item.config, self._options["fork"]
        if sys.platform != "linux":
            return "only Linux forks them"
        if config.getoption("usepdb", default=False) or not can_fork():
            return "a debugger is in use"
        if choice is not None:
            return None if choice else "the marker says fork=False"
        asked = {name for each in self._fixtures for name in each.argnames}
        used = {*self._arguments, *self._item.funcargs.keys() - {"request"}}
        if names := sorted(used & _FOR_THE_PARENT | asked & _RECORDERS):
            return f"the fixture {names[0]} would miss what happens in a fork"
        for name, value in fixtures.items():
            if Snapshot({name: value}).has_resource(or_extension=True):
                return f"{name} holds something that forks cannot share"
        if snapshot.has_resource(or_extension=False):
            return "a module's variable holds a connection, an open file or a thread"
        return None

    def _jobs(self) -> int:
        if self._item.config.getoption("capture") == "no":
            return 1  # The seeds' output would mix.
        return max(1, usable_cpus() // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))

    def _users_of_tmp_path(self) -> list[pytest.FixtureDef[object]]:
        names, users = {"tmp_path"}, []
        for fixture in self._fixtures:
            if names.intersection(fixture.argnames):
                names.add(fixture.argname)
                users.append(fixture)
        return users

    def _own_folder(self) -> Path | None:
        """Return `tmp_path` if only the test knows it, so that each seed can get a folder in its place."""
        folder = self._arguments.get("tmp_path")
        is_own = isinstance(folder, Path) and not (self._users_of_tmp_path() or any(folder.iterdir()))
        return folder if is_own and isinstance(folder, Path) else None

    def _restorable_folder(self) -> Path | None:
        """Return `tmp_path`, unless a fixture's teardown may look there for what all seeds have written."""
        folder = self._item.funcargs.get("tmp_path")
        is_checked = any(inspect.isgeneratorfunction(each.func) for each in self._users_of_tmp_path())
        return folder if isinstance(folder, Path) and (self._options["fork"] or not is_checked) else None

    # -- the report

    def _command(self, seed: int, faults: Sequence[str] | None) -> str:
        item = self._item
        path = os.path.relpath(item.path, item.config.invocation_params.dir)
        name = shlex.quote(f"{path}::{item.nodeid.partition('::')[2]}")
        command = f"pytest {name} --comity-seed={seed}"
        return command if faults is None else f"{command} --comity-faults={format_labels(faults)}"

    def _keep_log(self, seed: int, log: str) -> None:
        self._log = seed, log

    def _render(self, error: BaseException) -> object:
        """Return pytest's account of an error as plain data, as pytest-xdist sends it."""
        item = self._item
        error.add_note(_NOTE)
        shown = item.repr_failure(pytest.ExceptionInfo.from_exception(error))
        report = pytest.TestReport(item.nodeid, item.location, {}, "failed", shown, "call")
        return item.config.hook.pytest_report_to_serializable(config=item.config, report=report)

    def amend(self, report: pytest.TestReport, call: pytest.CallInfo[None]) -> None:
        """Show a fork's traceback, and the output of the reported run in place of that of all runs."""
        if self._log is None:
            return
        config, (seed, log) = self._item.config, self._log
        mixed = {f"Captured {kind} call" for kind in ("log", "stdout", "stderr")}
        report.sections = [section for section in report.sections if section[0] not in mixed]
        if call.excinfo is not None and (notes := getattr(call.excinfo.value, "__notes__", ())):
            if report.failed and (rendered := vars(call.excinfo.value).get(RENDERED)):
                data = _with_note(rendered, notes[-1])
                report.longrepr = config.hook.pytest_report_from_serializable(
                    config=config, data=data
                ).longrepr
            if "comity: seed" not in report.longreprtext:  # As after `pytest.fail(pytrace=False)`.
                report.sections.insert(0, ("comity", notes[-1]))
        if log:
            report.sections.append((f"Captured log and output of seed {seed}", log))


def _with_note(data: Any, note: str) -> Any:
    """Put the note in its place, with the margin that pytest has given that line."""
    if isinstance(data, dict):
        return {key: _with_note(value, note) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return type(data)(_with_note(each, note) for each in data)
    if isinstance(data, str) and _NOTE in data:
        lines = note.splitlines()
        return re.sub(f"(.*){_NOTE}", lambda found: "\n".join(found[1] + line for line in lines), data)
    return data
