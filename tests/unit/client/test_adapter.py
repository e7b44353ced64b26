"""The adapter rejects an incompatible redis-py, and no other module depends on redis-py's internals."""

import ast
import importlib
import inspect
import os
import re
import socket
import tomllib
from pathlib import Path

import pytest
import redis
import redis.asyncio
from redis.retry import Retry

import comity
from comity.blocks import SimulatedCluster
from comity.client import IncompatibleRedisError, adapter
from comity.client.errors import reply_code
from comity.client.executor import _needs_another_node
from comity.node.runtime.errors import OVERLOADED, STOPPING

SOURCE = Path(comity.__file__).parent
CLIENTS = [comity.Client, comity.AsyncClient]


@pytest.fixture
def unchecked(monkeypatch):
    """Forget earlier checks, and fail the test if anything connects."""
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a connection was opened"))
    adapter.check.cache_clear()
    yield
    adapter.check.cache_clear()


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("client", CLIENTS)
class TestConstructor:
    def test_accepts_installed_redis_py(self, client):
        assert client().connection_pool.max_connections == 100

    @pytest.mark.parametrize("version", ["4.6.0", "5.1.1", "9.0.0b1", "10.0.0"])
    def test_refuses_unsupported_version(self, client, version, monkeypatch):
        monkeypatch.setattr(redis, "__version__", version)
        with pytest.raises(IncompatibleRedisError, match=rf"redis-py {version}.*redis>=5.2,<9"):
            client(single_connection_client=True)

    def test_names_missing_private_method(self, client, monkeypatch):
        monkeypatch.delattr(redis.asyncio.Connection, "_connection_arguments")
        with pytest.raises(IncompatibleRedisError, match="has no _connection_arguments"):
            client(single_connection_client=True)

    def test_refuses_redis_py_that_cannot_parse_a_replayed_reply(self, client, monkeypatch):
        base = redis.asyncio.Redis if client is comity.AsyncClient else redis.Redis
        monkeypatch.setattr(base, "parse_response", lambda _, connection, name: connection.unheard_of)
        with pytest.raises(IncompatibleRedisError, match="unheard_of"):
            client(single_connection_client=True)


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize(
    ("client", "kind", "name"),
    [
        (comity.Client, redis.Connection, "_sock"),
        (comity.Client, redis.asyncio.Connection, "_parser"),
        (comity.AsyncClient, redis.asyncio.Connection, "_parser"),
    ],
)
def test_constructor_names_missing_private_attribute(client, kind, name, monkeypatch):
    construct = kind.__init__

    def without_attribute(self, *args, **options):
        construct(self, *args, **options)
        delattr(self, name)

    monkeypatch.setattr(kind, "__init__", without_attribute)
    with pytest.raises(IncompatibleRedisError, match=f"has no {name}"):
        client(single_connection_client=True)


def test_replay_has_every_attribute_of_a_real_connection():
    for replay, real in (
        (adapter.ReplayConnection, redis.Connection),
        (adapter.AsyncReplayConnection, redis.asyncio.Connection),
    ):
        assert [name for name in vars(real()) if not hasattr(replay(b"OK"), name)] == []


def test_declared_range_of_redis_py_equals_checked_range():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert (
        "redis>={}.{},<{}".format(*adapter.OLDEST_SUPPORTED, adapter.FIRST_UNSUPPORTED[0])
        in project["dependencies"]
    )


def test_defaults_for_redis_py_5_verify_host_names_and_keep_given_options(monkeypatch):
    monkeypatch.setattr(redis, "__version__", "5.2.0")
    assert adapter.with_redis_py_8_defaults({"ssl": True}, Retry)["ssl_check_hostname"]
    assert not adapter.with_redis_py_8_defaults({"ssl": True, "ssl_cert_reqs": "none"}, Retry)[
        "ssl_check_hostname"
    ]
    given = {"max_connections": 3, "retry": None, "socket_timeout": None, "ssl_check_hostname": False}
    assert given.items() <= adapter.with_redis_py_8_defaults(given, Retry).items()
    assert comity.Client("127.0.0.1", 1, 0, None, 7).connection_pool.connection_kwargs["socket_timeout"] == 7


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (redis.ResponseError("TRYAGAIN soon"), "TRYAGAIN"),
        (redis.ResponseError("Command # 1 (SET a b) of pipeline caused error: TRYAGAIN soon"), "TRYAGAIN"),
        (redis.ResponseError("Command # 1 (SET a b) of pipeline caused error: ('OOM full',)"), "OOM"),
        (redis.ResponseError("value is not an integer"), "ERR"),
        (redis.exceptions.NoPermissionError("this user has no permissions"), "NOPERM"),
        (redis.AuthenticationError("invalid username-password pair"), "NOAUTH"),
        (redis.ConnectionError("Connection closed by server."), None),
    ],
)
def test_reply_code_is_found_without_status_code(error, code):
    assert reply_code(error) == code


# -- private names


def is_private(name):
    return name.startswith("_") and not name.endswith("__") and name != "_"


def names_in(tree):
    """Yield the private attributes and methods that a syntax tree reads, writes, defines or passes to
    getattr.
    """
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            names = [node.attr]
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            names = [node.name]
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names = [node.target.id]
        elif isinstance(node, ast.Call) and re.fullmatch("(get|set|has|del)attr", ast.unparse(node.func)):
            names = [str(each.value) for each in node.args[1:2] if isinstance(each, ast.Constant)]
        else:
            names = []
        yield from filter(is_private, names)


def reaches_into_others(source, own_objects=()):
    """Yield the private names that a module imports from redis-py, or uses on anything but its own
    objects. `inherited_private_names` checks what its classes inherit.
    """
    own = {"self", "cls", "super()", *re.findall(r"(?m)^class (\w+)", source), *own_objects}
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                path = f"{getattr(node, 'module', None) or ''}.{alias.name}".strip(".").split(".")
                yield from filter(is_private, path if path[0] == "redis" else ())
        elif isinstance(node, ast.Attribute) and is_private(node.attr):
            if ast.unparse(node.value) not in own and node.attr not in ("_asdict", "_replace"):
                yield node.attr
        elif isinstance(node, ast.Call) and re.fullmatch("(get|set|has|del)attr", ast.unparse(node.func)):
            yield from names_in(ast.Call(node.func, [ast.Constant(None), *node.args[1:2]], []))


def inherited_private_names(kind):
    """Return the private names of redis-py that a subclass, or one of its mixins, uses outside the
    adapter.
    """
    theirs, ours = set(), set()
    for base in kind.__mro__:
        if base.__module__.startswith("redis."):
            theirs.update(re.findall(r"(?:self\.|def )(_\w+)", inspect.getsource(inspect.getmodule(base))))
        elif base.__module__.startswith(("comity.", __name__)) and base.__module__ != adapter.__name__:
            ours.update(names_in(ast.parse(inspect.getsource(base))))
    return theirs & ours


def modules_that_may_use_redis_py():
    for path in sorted(SOURCE.rglob("*.py")):
        source = path.read_text()
        uses = re.search(
            r"^\s*(import|from) (redis\b|comity\.client|comity\.ops\.redis_connection)", source, re.MULTILINE
        )
        if (uses or path.parent.name == "client") and path != Path(adapter.__file__):
            yield path, source


@pytest.mark.slow
def test_no_module_outside_adapter_reaches_into_redis_py():
    own_objects = {"election.py": ("lock", "self._lock"), "group.py": ("self._membership",)}
    found = {
        path: list(reaches_into_others(source, own_objects.get(path.name, ())))
        for path, source in modules_that_may_use_redis_py()
    }
    assert {"connections.py", "redis_connection.py"} <= {path.name for path in found}
    assert {name: names for name, names in found.items() if names} == {}


@pytest.mark.slow
def test_no_subclass_outside_adapter_uses_inherited_private_names():
    subclasses = set()
    for path, source in modules_that_may_use_redis_py():
        if re.search(r"^class \w+\(", source, re.MULTILINE):
            name = ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
            for kind in vars(importlib.import_module(name)).values():
                ours = isinstance(kind, type) and kind.__module__ == name
                if ours and any(base.__module__.startswith("redis.") for base in kind.__mro__):
                    subclasses.add(kind)
    assert set(CLIENTS) <= subclasses
    assert {kind: names for kind in subclasses if (names := inherited_private_names(kind))} == {}


class Intruder(redis.Connection):
    def _connect(self):
        return self._sock or self._own


def test_private_name_scan_finds_planted_uses():
    source = "from redis._parsers import a\nimport redis._defaults\nc._sock\ngetattr(c, '_parser')\nself._own"
    assert set(reaches_into_others(source)) == {"_parsers", "_defaults", "_sock", "_parser"}
    assert inherited_private_names(Intruder) == {"_connect", "_sock"}


def test_retry_leaves_a_stopping_node_but_not_a_busy_one():
    assert _needs_another_node(redis.ResponseError(STOPPING[1:-2].decode()))
    assert not _needs_another_node(redis.ResponseError(OVERLOADED[1:-2].decode()))


@pytest.mark.slow
@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("client", CLIENTS)
def test_first_simulated_client_draws_as_many_random_bytes_as_a_later_one(client):
    async def main():
        client()
        return os.urandom(8)

    assert SimulatedCluster(1).run_async(main()) == SimulatedCluster(1).run_async(main())
