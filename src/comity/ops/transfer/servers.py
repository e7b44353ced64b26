"""Finds the masters of a running source from any one of its addresses, and routes reads to them.

A question that the source denies or fails has an unknown answer. It is asked in another way, or reported.
"""

import os
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import Any
from urllib.parse import urlencode, urlsplit

import redis
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from comity.client.errors import reply_code
from comity.formats import phrases
from comity.formats.resp import as_mapping
from comity.observe.status import decode_status
from comity.ops.node_choice import rank_nodes
from comity.ops.old_servers import require_supported
from comity.ops.server_identity import server_check
from comity.ops.transfer.connection import BulkConnection, Command, is_error
from comity.ops.transfer.stores import COPYING, reserved_keyspaces
from comity.parsing.urls import OPTION_PARSERS, parse_database, parse_query, reject_bare_number
from comity.version import ALLOW_ANY_ORDER

Address = tuple[str, int]
MAX_REDIRECTS = 16
PROBE_TIMEOUTS = {"socket_connect_timeout": 2.0, "socket_timeout": 2.0}
MAX_DATABASES = 1000
"""The number of databases that are tried if the source does not list them."""
NO_LOGIN = {"username": None, "password": None}


def source_options(url: str) -> dict[str, Any]:
    """Return redis-py's connection options for a source's URL. Raise `ValueError` if it is invalid.

    Of several addresses it uses the first. `reachable_options` chooses among them.
    """
    scheme, _, rest = url.strip().partition("://")
    scheme = scheme.lower().replace("valkey", "redis")
    location, _, query = rest.partition("#")[0].partition("?")
    location = re.sub(r"^([^/]*?),[^/@]*(?=/|$)", r"\1", location)
    given = parse_query(query)
    if scheme == "rediss" and (ca := os.environ.get("COMITY_CA")):
        given.setdefault("ssl_ca_certs", ca)
    typed = {name: given.pop(name) for name in given.keys() & OPTION_PARSERS.keys()}
    plain_url = f"{scheme}://{location}?{urlencode(given)}"
    options = dict(redis.connection.parse_url(plain_url)) | typed  # type: ignore[no-untyped-call]
    if scheme == "rediss":  # redis-py 5 does not check it by default.
        options.setdefault("ssl_check_hostname", options.get("ssl_cert_reqs") != "none")
        if options.get("ssl_ca_certs") and options.get("ssl_cert_reqs") != "none":
            options["redis_connect_func"] = server_check(options["ssl_ca_certs"])
    if scheme != "unix":
        parts = urlsplit(plain_url)
        reject_bare_number(parts.netloc.rpartition("@")[2])
        parse_database(parts.path)  # redis-py ignores a path that is not a number.
    try:
        BulkConnection(options)
    except TypeError as error:
        raise ValueError(f"the source's URL has an unsupported option: {error}") from None
    return options


def options_by_address(url: str) -> list[dict[str, Any]]:
    """Return `source_options` for each of the addresses in a URL."""
    found = re.fullmatch(r"(\w+://(?:[^/?#]*@)?)([^/?#]+)(.*)", url.strip())
    if found is None:
        return [source_options(url)]
    return [source_options(found[1] + address + found[3]) for address in found[2].split(",") if address]


def serving_first(candidates: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort the connection options of several servers by `rank_nodes`."""
    by_address = {f"{each.get('host')}:{each.get('port')}": each for each in candidates}
    ranked = rank_nodes(list(by_address), lambda address: _Probe(by_address[address] | PROBE_TIMEOUTS))
    return [by_address[each.address] for each in ranked]


class _Probe(BulkConnection):
    """Has the part of a redis-py client that `rank_nodes` uses."""

    def execute_command(self, name: str) -> Any:
        if is_error(reply := self.call(name.encode())):
            raise reply
        return reply


def reachable_options(url: str) -> dict[str, Any]:
    """Return `source_options` for an address in a URL that serves, or else for the best one."""
    first = source_options(url)
    return next(iter(serving_first(options_by_address(url))), first)


def parse_address(text: str, default_host: str) -> Address:
    """Parse HOST:PORT. Redis leaves out the host when it means the one that answers."""
    host, _, port = text.rpartition(":")
    return (host.strip("[]") if host not in ("", "?") else default_host), int(port)


class SourceServers:
    """The masters of a standalone server, a Sentinel deployment or a Redis Cluster.

    For a comity cluster, the normal port of the node at the given address counts as the only master.
    """

    def __init__(self, options: dict[str, Any], master_name: str = "") -> None:
        self._options, self._master_name = options, master_name
        self.seed: Address = options.get("host", "localhost"), options.get("port", 6379)
        """The address that the user gave."""
        self._connections: dict[tuple[Address, int, bool], BulkConnection] = {}
        """The open connections, by address, database and whether the connection is the spare one."""
        self._without_password: set[Address] = set()
        """The servers that rejected the login because they have no password."""
        self.owners: list[Address | None] = []
        """The master of each hash slot. Empty unless the source is a Redis Cluster."""
        self.masters: list[Address] = []
        self.layout: object = None
        """A value that changes when a master is replaced or a slot moves."""
        self.is_comity = False
        self.stores: Sequence[bytes] = ()
        """The keyspaces of the etcd stores that are read too; see `read_stores`."""
        self.unlisted_databases = ""
        """Why the last result of `databases` may be incomplete, if it may."""

    def options_for(self, address: Address, database: int = 0) -> dict[str, Any]:
        """Return the connection options for one server."""
        options = {**self._options, "db": database}
        if "path" not in options:
            options["host"], options["port"] = address
        if address in self._without_password:
            options |= NO_LOGIN
        return options

    def connection(self, address: Address, database: int = 0, *, spare: bool = False) -> BulkConnection:
        """Return a connection. The spare one is for single commands while the other delivers a pipeline."""
        name = address, database, spare
        if name not in self._connections:
            connection = BulkConnection(self.options_for(address, database))
            try:
                connection.call(b"PING")
            except (redis.AuthenticationError, redis.ResponseError) as error:
                # A sentinel often has no password although its master has one.
                connection.close()
                if address in self._without_password or not self._needs_no_login(address, error):
                    raise
                self._without_password.add(address)
                return self.connection(address, database, spare=spare)
            if self.stores:
                connection.call(*COPYING)  # If that is denied, so are the reads.
            self._connections[name] = connection
        return self._connections[name]

    def find_stores(self) -> list[bytes]:
        """Return the keyspaces of a comity cluster's etcd stores."""
        return reserved_keyspaces(self.connection(self.masters[0]).call) if self.is_comity else []

    def read_stores(self, keyspaces: Sequence[bytes]) -> None:
        """Let later commands reach the stores in these keyspaces."""
        self.stores = keyspaces
        self.close()

    def discover(self) -> None:
        """Find the current masters.

        Raise `ValueError` if a sentinel's master cannot be chosen, a cluster does not list any master with
        slots, the source is a replica that has lost its master, or it does not tell one of these things.
        """
        entry = self._entry()
        info = self.connection(entry).info(b"server")
        if (mode := _mode(self.connection(entry), info)) == "sentinel":
            entry = self._ask_sentinel(entry, is_comity="comity_version" in info)
            info = self.connection(entry).info(b"server")
            mode = _mode(self.connection(entry), info)
        connection = self.connection(entry)
        self.is_comity = "comity_version" in info if info else _has_comity_commands(connection)
        if self.is_comity and not is_error(status := connection.call(b"COMITY.STATUS")):
            require_supported(decode_status(status))
        if self.is_comity and mode == "cluster":
            entry = _normal_port(connection, entry)
        nodes = None if self.is_comity else connection.call(b"CLUSTER", b"NODES")
        if isinstance(nodes, bytes):
            self._read_cluster(nodes.decode(), entry)
            return
        if not self.is_comity:
            _require_standalone(connection, mode, nodes)
            _require_current(connection)
        self.masters, self.layout = [entry], entry

    def owner(self, key: bytes) -> Address:
        """Return the master that had a key's slot at the last discovery."""
        return (self.owners and self.owners[key_slot(key)]) or self.masters[0]

    def databases(self) -> list[int]:
        """Return the numbers of the databases that have keys, and set `unlisted_databases`."""
        self.unlisted_databases = ""
        return sorted({number for master in self.masters for number in self._databases_of(master)})

    def replies(self, address: Address, database: int, commands: Sequence[Command]) -> Iterator[Any]:
        """Pipeline commands and yield their replies, following the redirections of a cluster."""
        connection = self.connection(address, database)
        # Each pipeline asks, because the connection may have been opened again.
        optional: list[Command] = [ALLOW_ANY_ORDER] if self.is_comity and len(commands) > 1 else []
        connection.send([*optional, *commands])
        replies = islice(connection.receive(len(optional) + len(commands)), len(optional), None)
        for command, reply in zip(commands, replies, strict=True):
            yield self._follow_redirects(address, database, command, reply) if is_error(reply) else reply

    def call(self, address: Address, database: int, command: Command) -> Any:
        """Send one command and return its reply, following the redirections of a cluster."""
        reply = self.connection(address, database, spare=True).call(*command)
        return self._follow_redirects(address, database, command, reply)

    def close(self) -> None:
        """Close all connections. Later calls open new ones."""
        while self._connections:
            self._connections.popitem()[1].close()

    def _needs_no_login(self, address: Address, error: Exception) -> bool:
        """Return whether a server rejected the login because it has no password.

        A login with a user name gets the same error as a wrong password, so only a sentinel is tried without.
        """
        if any(sign in str(error) for sign in phrases.NO_PASSWORD):
            return True
        if address != self.seed or not isinstance(error, redis.AuthenticationError):
            return False
        with (
            closing(BulkConnection(self.options_for(address) | NO_LOGIN)) as probe,
            suppress(redis.RedisError),
        ):
            return _mode(probe, probe.info(b"server")) == "sentinel"
        return False

    def _entry(self) -> Address:
        """Return the given address or, if that node of a cluster has failed, another one."""
        for address in [self.seed, *self.masters] if self.owners else []:
            with suppress(redis.ConnectionError, redis.TimeoutError):
                self.connection(address).call(b"PING")
                return address
        return self.seed

    def _follow_redirects(self, address: Address, database: int, command: Command, reply: Any) -> Any:
        """Follow MOVED and ASK, and return the final reply. Raise `redis.ConnectionError` if the reply says
        that the source is unavailable for now.
        """
        for _ in range(MAX_REDIRECTS):
            code = reply_code(reply) if is_error(reply) else None
            if code in ("CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN", "BUSY"):
                raise redis.ConnectionError(f"the source is unavailable: {reply}")
            if code not in ("MOVED", "ASK"):
                break
            address = parse_address(str(reply).split()[-1], address[0])
            commands = [(b"ASKING",), command] if code == "ASK" else [command]
            reply = self.connection(address, database, spare=True).pipeline(commands)[-1]
        return reply

    def _ask_sentinel(self, sentinel: Address, *, is_comity: bool) -> Address:
        """Return the address of the master that the user named, or else of the sentinel's only master.

        comity lists each keyspace as a master, and any of them leads to all data.
        """
        reply = self.connection(sentinel).call(b"SENTINEL", b"MASTERS")
        if is_error(reply):
            raise reply
        masters = {fields[b"name"].decode(): fields for fields in map(as_mapping, reply)}
        only = next(iter(masters)) if len(masters) == 1 else ""
        name = self._master_name or ("default" if is_comity else only)
        if name not in masters:
            names = ", ".join(sorted(masters)) or "none"
            raise ValueError(f"pass --master with one of the masters that the sentinel monitors: {names}")
        return masters[name][b"ip"].decode(), int(masters[name][b"port"])

    def _read_cluster(self, nodes: str, entry: Address) -> None:
        """Read the reply to CLUSTER NODES."""
        owners: list[Address | None] = [None] * REDIS_CLUSTER_HASH_SLOTS
        masters = []
        for line in nodes.splitlines():
            fields = line.split()
            flags, slots = set(fields[2].split(",")), fields[8:]
            if "master" not in flags or (not slots and flags & {"fail", "fail?", "noaddr", "handshake"}):
                continue
            endpoint, _, names = fields[1].partition(",")
            address = parse_address(endpoint.partition("@")[0], entry[0])
            if hostname := names.partition(",")[0]:  # A certificate names the host, not its IP address.
                is_tls = self._options.get("connection_class") is redis.SSLConnection
                address = (hostname, address[1]) if is_tls else address
            masters.append(address)
            for span in slots:
                if not span.startswith("["):  # Brackets mark a slot that is moving.
                    first, _, last = span.partition("-")
                    for slot in range(int(first), int(last or first) + 1):
                        owners[slot] = address
        if not any(owners):
            raise ValueError("the source is a cluster in which no master has slots")
        self.masters, self.owners = sorted(masters), owners
        self.layout = self.masters, owners

    def _databases_of(self, master: Address) -> Iterator[int]:
        connection = self.connection(master)
        if self.is_comity:  # A node's INFO leaves out the databases of which it has no replica.
            status = connection.call(b"COMITY.STATUS")
            if is_error(status):
                raise status
            numbers = {0, *(decode_status(status).databases).values()}
            yield from (number for number in numbers if self._may_have_keys(master, number))
            return
        listing = connection.call(b"INFO", b"keyspace")
        text = listing if isinstance(listing, bytes) else b""
        listed = [int(number) for number in re.findall(rb"^db(\d+):(?!keys=0\b)", text, re.MULTILINE)]
        yield from listed
        # A proxy may leave the section empty, and Kvrocks gives the counts of its last DBSIZE SCAN.
        if not listed or b"scan" in text.lower():
            failure = yield from _selectable_databases(connection)
            if failure and is_error(listing):
                self.unlisted_databases = f"INFO and SELECT failed: {failure}"

    def _may_have_keys(self, master: Address, database: int) -> bool:
        try:
            return bool((self.stores and not database) or self.connection(master, database).call(b"DBSIZE"))
        except redis.ResponseError:  # The user may not select it, which matters only if it is to be read.
            return True


def _mode(connection: BulkConnection, info: dict[str, str]) -> str:
    """Return "standalone", "sentinel" or "cluster", or "" if the server does not tell."""
    return info.get("redis_mode") or info.get("server_mode") or connection.hello().get(b"mode", b"").decode()


def _has_comity_commands(connection: BulkConnection) -> bool:
    """Recognize comity without INFO. A server denies only the commands that it has."""
    reply = connection.call(b"COMITY.STATUS")
    return not is_error(reply) or reply_code(reply) == "NOPERM"


def _normal_port(connection: BulkConnection, cluster_port: Address) -> Address:
    """Return the address of a comity node's normal port. Its cluster port serves only part of the data."""
    reply = connection.call(b"COMITY.STATUS")
    status = None if is_error(reply) else decode_status(reply)
    if status is None or not (address := status.addresses[status.node].redis):
        raise ValueError("the address is a cluster port of comity; use the node's normal port")
    return parse_address(address, cluster_port[0])


def _require_standalone(connection: BulkConnection, mode: str, failure: object) -> None:
    """Raise `ValueError` unless a server whose CLUSTER NODES has failed is known to be no cluster node."""
    if mode == "cluster":
        raise ValueError(f"the server is part of a cluster, but CLUSTER NODES failed: {failure}")
    is_known = mode or any(sign in str(failure) for sign in phrases.NO_CLUSTER)
    # A cluster node rejects keys of different slots.
    if not is_known and is_error(connection.call(b"EXISTS", b"a", b"b")):
        raise ValueError(f"the server may be part of a cluster, and CLUSTER NODES failed: {failure}")


def _require_current(connection: BulkConnection) -> None:
    """Raise `ValueError` for a replica that is not known to be connected to its master."""
    replication = connection.info(b"replication")
    if replication.get("master_link_status") == "down":
        raise ValueError("the server is a replica that has lost its master; use the master")
    if not replication and connection.hello().get(b"role") in (b"replica", b"slave"):
        raise ValueError(
            "the server is a replica, and its lag cannot be checked without INFO; use the master"
        )


def _selectable_databases(connection: BulkConnection) -> Generator[int, None, str]:
    """Yield the databases that have keys by trying each one. Return why some could not be tried, or ""."""
    if _has_keys(connection):
        yield 0
    if not is_error(connection.call(b"SELECT", b"%d" % (2**31 - 1))):
        connection.call(b"SELECT", b"0")
        return ""  # The server has one database, and ignores SELECT.
    failure = f"there are more than {MAX_DATABASES:,} databases"
    for number in range(1, MAX_DATABASES + 1):
        if is_error(reply := connection.call(b"SELECT", b"%d" % number)):
            failure = "" if any(sign in str(reply).lower() for sign in phrases.NO_DATABASE) else str(reply)
            break
        if _has_keys(connection):
            yield number
    if number > 1 and is_error(connection.call(b"SELECT", b"0")):
        connection.close()  # It reconnects to database 0.
    return failure


def _has_keys(connection: BulkConnection) -> bool:
    """Return whether the selected database may have keys. Some servers answer DBSIZE with an old count."""
    reply = connection.call(b"SCAN", b"0", b"COUNT", b"100")
    return is_error(reply) or reply[0] != b"0" or bool(reply[1])
