"""The only module that uses private names of redis-py or depends on its version.

The client needs three things for which redis-py has no public interface: the socket of a connection, to give
every read and write its own deadline; a hook before a socket is opened, to choose the node; and the push
messages that invalidate the near cache. `check` verifies all of that before a client is constructed, because
a mismatch that showed only while a reply is parsed would report an applied write as failed.
"""

import asyncio
import inspect
import re
import socket
import ssl
import threading
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

import redis
import redis.asyncio
from redis import exceptions
from redis.backoff import EqualJitterBackoff, NoBackoff

from comity.pooling.blocking import run_blocking

OLDEST_SUPPORTED, FIRST_UNSUPPORTED = (5, 2), (9, 0)
"""The oldest supported redis-py version and the first unsupported one. pyproject.toml has the same range."""


class IncompatibleRedisError(RuntimeError):
    """The installed version of redis-py is not supported. Nothing was sent."""


def version() -> tuple[int, ...]:
    """Return the major and minor version of the installed redis-py."""
    return tuple(map(int, re.findall(r"\d+", redis.__version__)[:2]))


# -- connections


class Connection(redis.Connection):
    """redis-py's connection for threads, with access to its socket."""

    @property
    def current_socket(self) -> socket.socket | None:
        """The socket, or None while the connection is closed."""
        return self._sock

    @abstractmethod
    def open_socket(self, connect: Callable[[], socket.socket]) -> socket.socket:
        """Open each new socket. `connect` opens one to `self.host` and `self.port`."""

    def _connect(self) -> socket.socket:
        return self.open_socket(super()._connect)


class AsyncConnection(redis.asyncio.Connection):
    """redis-py's connection for asyncio, with access to its streams."""

    @property
    def reader(self) -> asyncio.StreamReader | None:
        """The incoming stream, or None while the connection is closed."""
        return self._reader

    @property
    def writer(self) -> asyncio.StreamWriter | None:
        """The outgoing stream, or None while the connection is closed."""
        return self._writer

    def abort(self) -> None:
        """Close the socket at once. redis-py's own `disconnect` has to be awaited."""
        if self._writer is not None:
            self._parser.on_disconnect()  # type: ignore[no-untyped-call]
            with suppress(RuntimeError):  # Its event loop is closed.
                self._writer.transport.abort()
            self._reader = self._writer = None

    def on_input(self, notify: Callable[[], None]) -> None:
        """Call `notify` whenever bytes arrive on the current socket."""
        reader: Any = self._reader
        feed = reader.feed_data

        def feed_data(data: bytes) -> None:
            notify()
            feed(data)

        reader.feed_data = feed_data

    @abstractmethod
    async def open_socket(self, connect: Callable[[str], Awaitable[None]]) -> None:
        """Open each new socket. `connect` opens one to an IP address of `self.host`, and `self.port`."""

    async def _connect(self) -> None:
        await self.open_socket(self._connect_to)

    async def _connect_to(self, ip_address: str) -> None:
        self._ip_address = ip_address
        await super()._connect()  # type: ignore[no-untyped-call]

    def _connection_arguments(self) -> Mapping[str, Any]:
        # redis-py has no public way to connect to an IP address and still verify the host name with TLS.
        arguments = {**super()._connection_arguments(), "host": self._ip_address}
        return arguments | {"server_hostname": self.host} if arguments.get("ssl") else arguments


@contextmanager
def single_attempt(connection: Any) -> Iterator[None]:
    """Make `connection.connect()` try once and send no health check."""
    usual = connection.retry, connection.health_check_interval
    connection.retry, connection.health_check_interval = type(connection.retry)(NoBackoff(), 0), 0
    try:
        yield
    finally:
        connection.retry, connection.health_check_interval = usual


def return_invalidations(connection: Any) -> None:
    """Make `read_response(push_request=True)` return invalidation messages, as lists."""

    async def unchanged(message: Any) -> Any:
        return message

    # A parser without handlers, such as that of redis-py 5 for hiredis, returns them anyway.
    if install := getattr(connection._parser, "set_invalidation_push_handler", None):  # noqa: SLF001
        install(unchanged if isinstance(connection, AsyncConnection) else lambda message: message)


def handshake_options(library: str) -> dict[str, Any]:
    """Return the keywords with which `redis.Redis` reports `library` as its LIB-NAME, and does not ask for
    the maintenance notifications of Redis Enterprise.
    """
    accepted = inspect.signature(redis.Redis).parameters
    options: dict[str, Any] = {"lib_name": library}
    if "driver_info" in accepted:
        from redis.driver_info import DriverInfo

        options = {"driver_info": DriverInfo(name=library)}
    if "maint_notifications_config" in accepted:
        from redis.maint_notifications import MaintNotificationsConfig

        options["maint_notifications_config"] = MaintNotificationsConfig(enabled=False)
    return options


def without_automatic_maintenance_notifications(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a pool's connection keywords without redis-py's default of trying CLIENT MAINT_NOTIFICATIONS,
    which a node would count as an error on every new connection.
    """
    automatic = getattr(given.get("maint_notifications_config"), "enabled", None) == "auto"
    return {**given, "maint_notifications_config": None} if automatic else dict(given)


def without_client_info() -> dict[str, Any]:
    """Return the keywords with which `redis.Redis` sends no CLIENT SETINFO."""
    if "driver_info" in inspect.signature(redis.Redis).parameters:
        return {"driver_info": None}
    return {"lib_name": None, "lib_version": None}


# -- pools and their options


def share_connections(pool: Any, free: list[Any], in_use: set[Any]) -> None:
    """Make a redis-py pool use these collections of idle and in-use connections, so that inherited methods
    such as `set_retry` reach comity's connections.
    """
    pool._available_connections, pool._in_use_connections = free, in_use  # noqa: SLF001
    if isinstance(pool, redis.ConnectionPool):  # After a fork, a thread that is gone may hold the old lock.
        pool._lock = threading.RLock()  # noqa: SLF001


def socket_of(connection: Any) -> Any:
    """Return the socket of a connection, on which redis-py has done TLS and the login."""
    return connection._sock  # noqa: SLF001


def get_connection(pool: Any) -> Any:
    """Take a connection from a pool. redis-py 5.2 requires a command name, and later ones deprecate it."""
    return pool.get_connection("_") if version() < (5, 3) else pool.get_connection()


def retries_of(retry: Any) -> int:
    """Return the number of retries that a `Retry` allows. redis-py 5 has no getter."""
    return int(retry.get_retries() if hasattr(retry, "get_retries") else retry._retries)  # noqa: SLF001


def with_redis_py_8_defaults(given: Mapping[str, Any], retry_class: Any) -> dict[str, Any]:
    """Return the keywords for redis-py's client, completed with the defaults of redis-py 8.

    Without them, older versions would have an unlimited pool and would not reconnect a subscription, and
    redis-py 5 would not verify the host name in a certificate.
    """
    if version() >= (8, 0) or given.get("connection_pool") is not None:
        return dict(given)
    options = {"socket_timeout": 5.0, "socket_connect_timeout": 5.0, "socket_keepalive": True, **given}
    options["max_connections"] = given.get("max_connections") or 100
    options.setdefault("retry", retry_class(EqualJitterBackoff(cap=1.0, base=0.01), 10))
    if version() < (6, 0):
        options.setdefault("retry_on_error", [redis.ConnectionError, redis.TimeoutError])
        verified = given.get("ssl_cert_reqs", "required") not in (None, "none", ssl.CERT_NONE)
        options.setdefault("ssl_check_hostname", verified)
    return options


# -- replies


_ERROR_CLASSES: dict[str, type[redis.ResponseError]] = {
    "CLUSTERDOWN": exceptions.ClusterDownError,
    "CROSSSLOT": exceptions.ClusterCrossSlotError,
    "MASTERDOWN": exceptions.MasterDownError,
    "TRYAGAIN": exceptions.TryAgainError,
}


def with_specific_error_class(error: redis.RedisError) -> redis.RedisError:
    """Return an error reply as the specific exception class that redis-py 8 uses for its code. Older versions
    use those classes only in `RedisCluster`.
    """
    code, _, message = str(error).partition(" ")
    if type(error) is redis.ResponseError and not hasattr(error, "status_code") and code in _ERROR_CLASSES:
        return _ERROR_CLASSES[code](message)
    return error


@cache
def _unused_connection(kind: type) -> Any:
    return kind()


class ReplayConnection:
    """Stands in for a connection while redis-py's `parse_response` converts a reply that has been read.

    Any other attribute comes from a real connection that is never opened, so redis-py finds whatever state
    its version keeps there.
    """

    _connection_class: type = redis.Connection

    def __init__(self, reply: Any) -> None:
        self._reply = reply

    def __getattr__(self, name: str) -> Any:
        return getattr(_unused_connection(self._connection_class), name)

    def read_response(self, *args: Any, **options: Any) -> Any:
        """Return the reply, or raise it if it is an error."""
        if isinstance(self._reply, Exception):
            raise self._reply
        return self._reply


class AsyncReplayConnection(ReplayConnection):
    """A stand-in connection that returns an already-read reply to redis-py's asyncio client."""

    _connection_class = redis.asyncio.Connection

    async def read_response(self, *args: Any, **options: Any) -> Any:
        """Return the reply, or raise it if it is an error."""
        return super().read_response()


# -- the self-check

_CONNECTION_ATTRIBUTES = ("_connect", "_parser", "connect", "health_check_interval", "pack_commands", "retry")
_PIPELINE_ATTRIBUTES = (
    *("annotate_exception", "command_stack", "explicit_transaction", "immediate_execute_command"),
    *("load_scripts", "raise_first_error", "response_callbacks", "scripts", "watching"),
)


@cache
def check() -> None:
    """Raise `IncompatibleRedisError` unless redis-py works as the client expects. Opens no socket."""
    try:
        if not OLDEST_SUPPORTED <= version() < FIRST_UNSUPPORTED:
            raise ValueError("this version is not supported")
        _check_asyncio()
        _check_threads()
    except Exception as error:
        wanted = "redis>={}.{},<{}".format(*OLDEST_SUPPORTED, FIRST_UNSUPPORTED[0])
        raise IncompatibleRedisError(
            f"comity's client cannot use redis-py {redis.__version__}: {error}. Nothing was sent. "
            f"Upgrade comity, or install another version in the range '{wanted}'."
        ) from error


def _check_threads() -> None:
    client: Any = redis.Redis()
    connection: Any = redis.Connection()  # type: ignore[no-untyped-call]
    _require(connection, "_sock", "can_read")
    _require(client.pipeline(), "transaction")
    _check_interfaces(client, connection, lambda each: each.parse_response(ReplayConnection(b"OK"), "SET"))


def _check_asyncio() -> None:
    client: Any = redis.asyncio.Redis()
    connection: Any = redis.asyncio.Connection()
    _require(connection, "_reader", "_writer", "_connection_arguments", "_parser")
    _require(connection._parser, "on_disconnect")  # noqa: SLF001
    _require(client.pipeline(), "is_transaction")
    reply = AsyncReplayConnection(b"OK")
    _check_interfaces(client, connection, lambda each: run_blocking(each.parse_response(reply, "SET")))


def _check_interfaces(client: Any, connection: Any, parse_ok: Callable[[Any], object]) -> None:
    _require(connection, *_CONNECTION_ATTRIBUTES)
    inspect.signature(connection.read_response).bind(True, disconnect_on_error=False, push_request=True)
    with single_attempt(connection):
        retries_of(connection.retry)
    _require(client.connection_pool, "_available_connections", "_in_use_connections")
    _require(client.pipeline(), *_PIPELINE_ATTRIBUTES)
    results = [parse_ok(client), parse_ok(client.pipeline())]
    if results != [True] * 2:
        raise ValueError(f"parse_response turned OK into {results}")


def _require(subject: object, *names: str) -> None:
    for name in names:
        if not hasattr(subject, name):
            raise AttributeError(f"{type(subject).__module__}.{type(subject).__name__} has no {name}")
