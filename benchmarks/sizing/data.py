"""The data set of the sizing benchmark. A value is derived from its key, so checking needs no copy of it."""

import random
import socket
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import shake_128
from itertools import chain
from pathlib import Path
from typing import Any

import hiredis

from comity.chaos.network import Endpoint
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.files import END
from comity.store.rdb.writing import string

VALUE_BYTES = 100
BATCH_BYTES, PIPELINED_BATCHES = 200_000, 10
LARGE_EVERY, LARGE_ELEMENTS, ELEMENT_BYTES = 20_000, 2000, 50
HASH_FIELDS = 10
EXPIRES_S = 4_000_000_000
SAMPLE_KEYS = 100_000
RETRY_TIMEOUT_S = 120.0
TRANSIENT = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "INDETERMINATE")
"""The errors after which a batch is sent again. All batches here are idempotent."""
Command = tuple[bytes, ...]


class WrongData(RuntimeError):
    """The cluster rejected the data set, or does not hold exactly that data."""


def sample(keys: int, seed: str) -> Sequence[int]:
    """Return the numbers of `SAMPLE_KEYS` different keys, or of all if there are no more than that."""
    return random.Random(seed).sample(range(keys), min(keys, SAMPLE_KEYS))


@dataclass
class DataSet:
    """Numbered keys whose values cannot be compressed.

    All are strings, unless the set is `mixed`: then 4 of 20 keys have a TTL, one is a hash, and one in 20,000
    is a large list or sorted set.
    """

    keys: int
    value_bytes: int = VALUE_BYTES
    mixed: bool = False
    versions: dict[int, int] = field(default_factory=dict)
    """How often each key was rewritten, if at all."""

    def write_of(self, number: int) -> Command:
        """Return the command that creates a key with its current value."""
        key = b"data:%010d" % number
        source = shake_128(b"%b %d" % (key, self.versions.get(number, 0)))
        if self.mixed and number % LARGE_EVERY == 7:
            data = source.digest(LARGE_ELEMENTS * ELEMENT_BYTES)
            if number // LARGE_EVERY % 2:
                return b"RPUSH", key, *_numbered_parts(data, LARGE_ELEMENTS)[1::2]
            return b"ZADD", key, *_numbered_parts(data, LARGE_ELEMENTS)
        value = source.digest(self.value_bytes)
        if self.mixed and number % 20 == 0:
            return b"HSET", key, *_numbered_parts(value, HASH_FIELDS)
        if self.mixed and number % 5 == 1:
            return b"SET", key, value, b"EXAT", b"%d" % (EXPIRES_S + number)
        return b"SET", key, value

    def batches(self, numbers: Sequence[int], size_bytes: int = BATCH_BYTES) -> Iterator[Sequence[int]]:
        """Divide the numbers of keys into batches of about this size."""
        count = max(1, size_bytes // max(self.value_bytes, VALUE_BYTES))
        return (numbers[start : start + count] for start in range(0, len(numbers), count))

    def sample(self, seed: str) -> Sequence[int]:
        """Return the numbers of some random keys. The larger the values are, the fewer."""
        return next(self.batches(sample(self.keys, seed), SAMPLE_KEYS * VALUE_BYTES), ())

    def write_rdb(self, path: Path) -> None:
        """Write a set that is not mixed as an RDB file."""
        parts = (
            b"".join([b"\0" + string(key) + string(value) for _, key, value in map(self.write_of, batch)])
            for batch in self.batches(range(self.keys))
        )
        checksum = 0
        with path.open("wb") as file:
            for part in chain([b"REDIS0011"], parts, [bytes([END])]):
                file.write(part)
                checksum = crc64(part, checksum)
            file.write(checksum.to_bytes(8, "little"))

    def write(self, connection: socket.socket, numbers: Sequence[int]) -> None:
        """Write the keys with these numbers in one pipeline."""
        commands: list[Command] = []
        for batch in self.batches(numbers):
            strings, others = self._writes(batch)
            if strings:
                commands.append((b"MSET", *chain.from_iterable(strings.items())))
            for write in others:
                if write[0] in (b"RPUSH", b"ZADD"):
                    commands.append((b"DEL", write[1]))
                commands.append(write)
        _execute(connection, commands)

    def compare(self, connection: socket.socket, numbers: Sequence[int]) -> None:
        """Read the keys with these numbers, and raise `WrongData` if one differs."""
        for batch in self.batches(numbers):
            strings, others = self._writes(batch)
            reads = {read: reply for write in others for read, reply in _reads_of(write).items()}
            replies = _execute(connection, [(b"MGET", *strings)])[0] if strings else []
            replies += _execute(connection, list(reads))
            expected = [*strings.items(), *((read[1], reply) for read, reply in reads.items())]
            for (key, wanted), found in zip(expected, replies, strict=True):
                if found != wanted:
                    raise WrongData(f"{key.decode()} is {'wrong' if found else 'missing'}")

    def verify(self, endpoint: Endpoint, numbers: Sequence[int]) -> None:
        """Compare these keys and the total number of keys through one node."""
        with connect(endpoint) as connection:
            self.compare(connection, numbers)
            if (found := _execute(connection, [(b"DBSIZE",)])[0]) != self.keys:
                raise WrongData(f"found {found:,} keys instead of {self.keys:,}")

    def _writes(self, numbers: Sequence[int]) -> tuple[dict[bytes, bytes], list[Command]]:
        """Return the strings without a TTL, and the commands that create the other keys."""
        strings, others = {}, []
        for write in map(self.write_of, numbers):
            match write:
                case b"SET", key, value:
                    strings[key] = value
                case _:
                    others.append(write)
        return strings, others


def _numbered_parts(data: bytes, count: int) -> list[bytes]:
    return [word for at in range(count) for word in (b"%d" % at, data[at::count])]


def _reads_of(write: Command) -> dict[Command, object]:
    """Return the reads that show a collection or a string with a TTL, each with its correct reply."""
    name, key, *words = write
    if name == b"SET":
        return {(b"GET", key): words[0], (b"EXPIRETIME", key): int(words[2])}
    if name == b"HSET":
        return {(b"HMGET", key, *words[::2]): words[1::2], (b"HLEN", key): HASH_FIELDS}
    if name == b"RPUSH":
        return {(b"LRANGE", key, b"0", b"-1"): words}
    return {(b"ZRANGE", key, b"0", b"-1", b"REV", b"WITHSCORES"): words[::-1]}


def connect(endpoint: Endpoint) -> socket.socket:
    """Connect to a node's Redis port."""
    return socket.create_connection((endpoint.host, endpoint.redis_port), RETRY_TIMEOUT_S)


def _execute(connection: socket.socket, commands: Sequence[Command]) -> list[Any]:
    """Send a pipeline until none of its replies is an error, and return the replies."""
    deadline_s, parser = time.monotonic() + RETRY_TIMEOUT_S, hiredis.Reader()
    while True:
        connection.sendall(b"".join(map(hiredis.pack_command, commands)))
        replies: list[Any] = []
        while len(replies) < len(commands):
            if (reply := parser.gets()) is not False:
                replies.append(reply)
            elif data := connection.recv(1 << 20):
                parser.feed(data)
            else:
                raise ConnectionError("the node closed the connection")
        errors = [str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)]
        if not errors:
            return replies
        if time.monotonic() > deadline_s or not all(error.startswith(TRANSIENT) for error in errors):
            raise WrongData(f"{commands[0][0].decode()} failed: {min(errors)}")
        time.sleep(0.1)
