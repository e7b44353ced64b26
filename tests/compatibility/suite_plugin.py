"""The pytest plugin with which `client_suites` runs another project's tests. It needs nothing from comity.

It selects tests, records each outcome at once, and keeps the tests on the servers that were started for them:
they flush and reconfigure whatever they connect to, and many name a default address in their source.
"""

import errno
import json
import os
import socket
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

PLAN = json.loads(Path(os.environ["COMITY_SUITE_PLAN"]).read_text(encoding="utf-8"))
DEFAULT_PORTS = (6379, 6390)
"""The ports at which the tests of redis-py and of fakeredis expect their server."""
LOCAL_HOSTS = ("localhost", "127.0.0.1")

_bound: set[object] = set()
"""The ports and paths of the mock servers that the tests have started."""


def _allowed(address: Any) -> Any:
    """Return the address to use in place of `address`, or raise the error of a closed port."""
    if not isinstance(address, tuple):
        if address in _bound:
            return address
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    host, port = address[:2]
    if host in LOCAL_HOSTS and (port in _bound or port in PLAN["ports"]):
        return address
    if host in LOCAL_HOSTS and port in DEFAULT_PORTS:
        return "127.0.0.1", PLAN["ports"][0]
    raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


def pytest_configure() -> None:
    """Confine the sockets of this process."""
    connect, bind, resolve = socket.socket.connect, socket.socket.bind, socket.getaddrinfo

    def bind_and_record(self: socket.socket, address: Any) -> None:
        bind(self, address)
        name = self.getsockname()
        _bound.add(name[1] if isinstance(name, tuple) else name)

    def resolve_locally(host: Any, *args: Any, **options: Any) -> Any:
        if host not in LOCAL_HOSTS:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve("127.0.0.1", *args, **options)

    patch = pytest.MonkeyPatch().setattr
    patch(socket.socket, "connect", lambda self, address: connect(self, _allowed(address)))
    patch(socket.socket, "bind", bind_and_record)
    patch(socket, "getaddrinfo", resolve_locally)
    patch(tracemalloc, "start", lambda: None)  # redis-py's tests start it, and it makes them much slower.


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Keep redis-py from skipping the tests of a module's commands, which comity has without modules."""
    if PLAN["modules"]:
        session.config.REDIS_INFO["modules"] = [{"name": name, "ver": 999_999} for name in PLAN["modules"]]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep the tests that the plan asks for."""
    wanted, finished = None if PLAN["wanted"] is None else set(PLAN["wanted"]), set(PLAN["finished"])
    items[:] = [
        item for item in items if item.nodeid not in finished and (wanted is None or item.nodeid in wanted)
    ]
    if "search" in PLAN["modules"]:  # Also run the tests of Redis 8, to see that none gets a wrong result.
        for node in {node for item in items for node in item.listchain()}:
            node.own_markers[:] = [
                mark
                for mark in node.own_markers
                if "version required >=" not in mark.kwargs.get("reason", "")
            ]


_reports: list[pytest.TestReport] = []


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record a test's outcome once its fixtures are torn down."""
    _reports.append(report)
    if report.when != "teardown":
        return
    worst = min(_reports, key=lambda each: ("failed", "skipped", "passed").index(each.outcome))
    _reports.clear()
    with Path(PLAN["results"]).open("a", encoding="utf-8") as results:
        print(json.dumps([report.nodeid, worst.outcome, worst.longreprtext[-3000:]]), file=results)
