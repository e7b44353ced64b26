"""Blocks writes on Redis or Valkey by demanding more replicas than any server has.

Writers get NOREPLICAS, so they know that nothing was done. CLIENT PAUSE would instead hold their writes and
execute them when it ends, after the cutover. It would also hold Sentinel's messages, and cause a failover.

The blocking value encodes the settings that it replaces, so that any process can lift the block.
A restart forgets it, unless the server can save it in a configuration file. Nothing else there outlasts one.

Some servers accept the setting without enforcing it. So each master must reject a write that changes nothing,
both as a command and in a script.
"""

import re
import secrets
from collections.abc import Iterable
from contextlib import closing

import redis

from comity.client.errors import reply_code
from comity.ops.follow.source import PartlyBlockedError, WritesNotBlockedError
from comity.ops.transfer.connection import BulkConnection, is_error
from comity.ops.transfer.servers import Address, SourceServers

REPLICAS, MAX_LAG = b"min-replicas-to-write", b"min-replicas-max-lag"
BLOCKING = 2_000_000_000
"""What the block adds to `min-replicas-to-write`."""
HAD_NO_LAG = 1_000_000
"""What it also adds if it had to change `min-replicas-max-lag` from 0, which turns the demand off."""
NO_FILE = "it has no configuration file"
MAX_CHAIN = 8
PROBE_SCRIPT = b"return redis.pcall('SET', KEYS[1], '', 'XX')"
_FAILURES = (OSError, ValueError, redis.RedisError)


def block(servers: SourceServers) -> None:
    """Block writes on every master and replica, or raise `WritesNotBlockedError` and change nothing."""
    changed: list[Address] = []
    where = "the source"
    try:
        servers.discover()
        for address in _nodes(servers):
            where = _name(address)
            with closing(_connect(servers, address)) as connection:
                replicas = _setting(connection, REPLICAS)
                has_no_lag = not _setting(connection, MAX_LAG)
                if replicas < BLOCKING:
                    changed.append(address)
                    _set(connection, REPLICAS, BLOCKING + HAD_NO_LAG * has_no_lag + replicas)
                if has_no_lag:  # An interrupted block or lift may have left only the other setting.
                    _set(connection, MAX_LAG, 1)
                if reason := _leak(servers, address, connection):
                    raise ValueError(reason)
    except _FAILURES as error:
        _, failures = _lift_each(servers, changed)
        remains = f"; the block may remain on {failures}" if failures else ""
        kind = PartlyBlockedError if failures else WritesNotBlockedError
        raise kind(f"cannot block writes on {where}: {error}{remains}") from None


def lift(servers: SourceServers) -> list[Address]:
    """Lift the block, and return the nodes that had it.

    If a node fails, the others are still tried, and then `redis.RedisError` is raised.
    """
    servers.discover()
    lifted, failures = _lift_each(servers, _nodes(servers, skips_unreachable=True))
    if failures:
        raise redis.RedisError(f"cannot lift the block on {failures}")
    return lifted


def save(servers: SourceServers) -> dict[str, str]:
    """Write each node's block, or the lack of one, to its configuration file. Return why not, by node."""
    failures = {}
    try:
        servers.close()  # Its connections may have been idle for days.
        servers.discover()
        nodes = _nodes(servers, skips_unreachable=True)
    except _FAILURES as error:
        return {_name(servers.seed): str(error)}
    for address in nodes:
        try:
            with closing(_connect(servers, address)) as connection:
                if connection.info(b"server").get("config_file") == "":
                    failures[_name(address)] = NO_FILE
                elif is_error(reply := connection.call(b"CONFIG", b"REWRITE")):
                    raise reply
        except _FAILURES as error:
            failures[_name(address)] = str(error)
    return failures


def counts_replicas(servers: SourceServers) -> bool:
    """Return whether a master demands replicas for its writes, and would take a follower for one."""
    return any(
        0 < int(each.setting(REPLICAS) or 0) < BLOCKING
        and each.setting(MAX_LAG) != b"0"
        and "master_host" not in each.info(b"replication")
        for each in map(servers.connection, servers.masters)
    )


def is_blocked(connection: BulkConnection) -> bool:
    """Return whether a server is known to have the block."""
    return int(connection.setting(REPLICAS) or 0) >= BLOCKING and int(connection.setting(MAX_LAG) or 0) > 0


def require_block(servers: SourceServers, addresses: Iterable[Address]) -> None:
    """Raise `WritesNotBlockedError` if the master at or behind any of the addresses has lost its block."""
    for address in addresses:
        master, _ = find_master(servers, address)
        with closing(_connect(servers, master)) as connection:
            if not is_blocked(connection):
                raise WritesNotBlockedError(
                    f"{_name(master)} has lost its write block, possibly in a restart"
                )
            if reason := _leak(servers, master, connection):
                raise WritesNotBlockedError(f"the write block has no effect on {_name(master)}: {reason}")


def has_kept_block(servers: SourceServers, addresses: Iterable[Address]) -> bool:
    """Call `require_block`, and return False if a master cannot be asked."""
    try:
        require_block(servers, addresses)
    except _FAILURES:
        servers.close()
        return False
    return True


def _leak(servers: SourceServers, address: Address, connection: BulkConnection) -> str:
    """Return how clients can write to a server that has the blocking settings, or "".

    The version decides if the test fails for another reason, as on a replica or for a user who may not write.
    """
    key = _unused_key(servers, address)
    plain, scripted = connection.pipeline([(b"SET", key, b"", b"XX"), (b"EVAL", PROBE_SCRIPT, b"1", key)])
    if is_error(plain) and is_error(scripted) and reply_code(scripted) == "NOREPLICAS":
        return ""
    if "master_host" not in connection.info(b"replication"):  # A writable replica keeps its writes to itself.
        if not is_error(plain):
            return f"it accepts writes despite {REPLICAS.decode()}"
        if not is_error(scripted):
            return f"it lets scripts write despite {REPLICAS.decode()}, as Redis does up to 6.2.6"
    text = connection.info(b"server").get("redis_version") or connection.hello().get(b"version", b"").decode()
    version = tuple(map(int, re.findall(r"\d+", text)))
    if version >= (6, 2, 7) or (6, 0, 20) <= version < (6, 1):
        return ""
    return f"its version ({text or 'unknown'}) may let scripts write despite {REPLICAS.decode()}"


def _unused_key(servers: SourceServers, address: Address) -> bytes:
    """Return a key that does not exist. It is in a slot of the server, if that has any."""
    has_slots = address in servers.owners
    while True:
        key = b"comity-cutover-test:" + secrets.token_hex(16).encode()
        if not has_slots or servers.owner(key) == address:
            return key


def find_master(servers: SourceServers, address: Address) -> tuple[Address, dict[str, str]]:
    """Return the server that accepts the writes that reach `address`, and its INFO about replication."""
    info = servers.connection(address).info(b"replication")
    for _ in range(MAX_CHAIN):
        if "master_host" not in info:
            return address, info
        address = info["master_host"], int(info["master_port"])
        with closing(_connect(servers, address)) as connection:
            info = connection.info(b"replication")
    raise ValueError("the source is a replica, and no master was found")


def _nodes(servers: SourceServers, *, skips_unreachable: bool = False) -> list[Address]:
    """Return the replicas and then the masters, so that a failover meanwhile cannot undo a block."""
    nodes = servers.masters[:] if servers.owners else [find_master(servers, servers.masters[0])[0]]
    for address in nodes:  # The list grows, to include replicas of replicas.
        try:
            with closing(_connect(servers, address)) as connection:
                info = connection.info(b"replication")
        except _FAILURES:
            if skips_unreachable:
                continue
            raise
        for text in info.values():
            # A client that only reads the stream, as the import does, has port 0.
            if (match := re.match(r"ip=(.+?),port=([1-9]\d*)", text)) and (
                match[1],
                int(match[2]),
            ) not in nodes:
                nodes.append((match[1], int(match[2])))
    return nodes[::-1]


def _lift_each(servers: SourceServers, nodes: list[Address]) -> tuple[list[Address], str]:
    """Return the nodes whose block was lifted, and a description of those that failed."""
    lifted, failures = [], []
    for address in nodes:
        try:
            with closing(_connect(servers, address)) as connection:
                if (value := _setting(connection, REPLICAS)) >= BLOCKING:
                    had_no_lag, replicas = divmod(value - BLOCKING, HAD_NO_LAG)
                    if had_no_lag:
                        _set(connection, MAX_LAG, 0)
                    _set(connection, REPLICAS, replicas)
                    lifted.append(address)
        except _FAILURES as error:
            failures.append(f"{_name(address)} ({error})")
    return lifted, ", ".join(failures)


def _connect(servers: SourceServers, address: Address) -> BulkConnection:
    options = servers.options_for(address)
    if "path" in options and address != servers.seed:  # The socket leads to only one of the nodes.
        del options["path"], options["connection_class"]
        options["host"], options["port"] = address
    return BulkConnection(options)


def _setting(connection: BulkConnection, name: bytes) -> int:
    if (value := connection.setting(name)) is None:
        raise redis.ResponseError(f"CONFIG GET {name.decode()} is not permitted")
    return int(value)


def _set(connection: BulkConnection, name: bytes, value: int) -> None:
    if is_error(reply := connection.call(b"CONFIG", b"SET", name, b"%d" % value)):
        raise reply


def _name(address: Address) -> str:
    return f"{address[0]}:{address[1]}"
