"""A pytest plugin that keeps the user's environment variables from changing a test's result."""

import os
import re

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


def is_inherited(name: str, selection: str) -> bool:
    """Whether the tests of this `-m` selection see a variable. Slow ones may need a proxy for npm."""
    return not (SETTINGS.fullmatch(name) or (selection == MAKE_TEST and PROXY.fullmatch(name)))


def pytest_configure(config: pytest.Config) -> None:
    for name in list(os.environ):
        if not is_inherited(name, config.getoption("markexpr")):
            del os.environ[name]
