"""A pytest plugin that adds the ends of the logs to a failed test of real processes.

The files are gone after a run of CI, and a rare failure may not recur. It shows two kinds of log:

- Those that `subprocess` was given for a process that ran during the test. The plugin keeps them open,
  because a cluster may delete its directory before the failure is reported.
- Those in pytest's temporary directories that the test changed, or that a running process has
  as its output. This finds the nodes that another process has started, such as `comity up`.
"""

import os
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from subprocess import Popen

import pytest

FILES, LINES, COLUMNS = 16, 15, 240
SUFFIXES = (".log", ".out", ".err")
END_BYTES = 64 << 10
DEPTH = 4
"""How many folders down a log may be, counting the temporary directory itself."""
ROOT = pytest.StashKey[Path]()
EXPORTERS: list[Callable[[], None]] = []
"""Each is called after a failure, to write logs that are no files yet into a temporary directory."""


class ProcessLogs:
    def __init__(self):
        self._opened = {}
        """For each path, an open file and a weak reference to the last process that was given it."""
        self._began_s = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        if not item.get_closest_marker("processes"):
            return (yield)
        start = Popen.__init__

        def start_and_keep_logs(process, *arguments, **options):
            start(process, *arguments, **options)
            for stream in ("stdout", "stderr"):
                self._keep(str(getattr(options.get(stream), "name", "")), process)

        self._began_s = time.time()
        try:
            with pytest.MonkeyPatch.context() as patches:
                patches.setattr(Popen, "__init__", start_and_keep_logs)
                return (yield)
        finally:
            self._close_those_of_ended_processes()

    def _keep(self, name, process):
        if name.endswith(("/log", *SUFFIXES)) and (path := Path(name).absolute()).is_file():
            if path in self._opened:
                self._opened[path][0].close()
            self._opened[path] = path.open("rb"), weakref.ref(process)

    def _close_those_of_ended_processes(self):
        for path, (file, reference) in list(self._opened.items()):
            if (process := reference()) is None or process.returncode is not None:
                file.close()
                del self._opened[path]

    def pytest_unconfigure(self):
        for file, _ in self._opened.values():
            file.close()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        if report.failed and item.get_closest_marker("processes"):
            for export in EXPORTERS:
                export()
            report.sections.append(("Load average", f"{os.getloadavg()[0]:.1f} on {os.cpu_count()} cores"))
            report.sections += self._sections(item.config.stash.get(ROOT, None))
        return report

    def _sections(self, root):
        ends = {path: _end_of(file) for path, (file, _) in list(self._opened.items())}
        outputs = _outputs_of_running_processes()
        for path in _logs_in(root) if root else ():
            with suppress(OSError), path.open("rb") as file:
                if path in outputs or path.stat().st_mtime >= self._began_s:
                    ends[path] = _end_of(file)
        newest = sorted(ends, key=ends.get)[-FILES:]
        return [(f"End of {path}", ends[path][1]) for path in sorted(newest)]


def _logs_in(root):
    """A log whose name is a number belongs to a data directory. The links in `root` are pytest's aliases."""
    folders = [each for each in root.iterdir() if not each.is_symlink()]
    found = (path for each in folders for depth in range(DEPTH) for path in each.glob("*/" * depth + "*.*"))
    return [path for path in found if path.suffix in SUFFIXES and not path.stem.isdigit() and path.is_file()]


def _outputs_of_running_processes():
    outputs = set()
    for link in Path("/proc").glob("[0-9]*/fd/[12]"):
        with suppress(OSError):
            outputs.add(link.readlink())
    return outputs


def _end_of(file):
    """Return the time of a log's last change, and its last lines."""
    status = os.fstat(file.fileno())
    file.seek(max(0, status.st_size - END_BYTES))
    lines = file.read().decode(errors="replace").splitlines()[-LINES:]
    return status.st_mtime, "\n".join(line[:COLUMNS] for line in lines)


@pytest.fixture(autouse=True, scope="session")
def _find_temporary_directories(pytestconfig, tmp_path_factory):
    pytestconfig.stash[ROOT] = tmp_path_factory.getbasetemp()


def pytest_configure(config):
    config.pluginmanager.register(ProcessLogs())
