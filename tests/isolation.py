"""A pytest plugin that keeps the user's environment variables and profile away from the tests."""

import os
import re
import shutil
import tempfile
from pathlib import Path

import pytest

SETTINGS = re.compile(
    # comity's own, and those of the programs and libraries that it talks to.
    r"(COMITY|AWS|ETCDCTL|DASK|RAY|REDISCLI|OTEL)_.*|PG[A-Z]+|MALLOC_ARENA_MAX|OPENBLAS_.*"
    # The width and colours of output.
    r"|COLUMNS|LINES|(FORCE|NO)_COLOR|CLICOLOR.*|TTY_(COMPATIBLE|INTERACTIVE)"
    r"|PYTHON(OPTIMIZE|WARNINGS|DEVMODE|IOENCODING|INSPECT)"
)
PROXY = re.compile(r"(?i)(https?|all|grpc|no)_proxy")
MAKE_TEST = "not slow and not soak"
PROFILE = pytest.StashKey[Path]()


def is_inherited(name: str, selection: str) -> bool:
    """Whether the tests of this `-m` selection see a variable. Slow ones may need a proxy for npm."""
    return not (SETTINGS.fullmatch(name) or (selection == MAKE_TEST and PROXY.fullmatch(name)))


def pytest_configure(config: pytest.Config) -> None:
    for name in list(os.environ):
        if not is_inherited(name, config.getoption("markexpr")):
            del os.environ[name]
    _hide_profile(config)


def _hide_profile(config: pytest.Config) -> None:
    """Use a configuration directory that has the user's files, except for comity's.

    COMITY_PROFILE would not do, because nodes of earlier releases reject it as an unknown setting.
    """
    real = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))
    directory = tempfile.mkdtemp(prefix="comity-config-")
    for entry in real.glob("*"):
        if entry.name != "comity":
            Path(directory, entry.name).symlink_to(entry)
    config.stash[PROFILE] = Path(directory, "comity", "profile.json")
    patch = pytest.MonkeyPatch()
    patch.setenv("XDG_CONFIG_HOME", directory)
    config.add_cleanup(patch.undo)
    config.add_cleanup(lambda: shutil.rmtree(directory, ignore_errors=True))


def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Keep a test's profile from the next test. A fixture of a wider scope sets COMITY_PROFILE."""
    item.config.stash[PROFILE].unlink(missing_ok=True)
