"""The data set of the sizing benchmark. A value is derived from its key, so checking needs no copy of it."""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Iterator, Sequence
from hashlib import shake_128
from itertools import chain
from pathlib import Path
from typing import Any

import hiredis

from comity.chaos.network import Endpoint
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.files import END
from comity.store.rdb.writing import string

KEYSPACE = "data"
VALUE_BYTES = 100
BATCH_KEYS = 2000
SAMPLE_KEYS = 100_000
RETRY_TIMEOUT_S = 120.0
TRANSIENT = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "INDETERMINATE")
"""The errors after which a batch is sent again. All commands here are idempotent."""


class WrongData(RuntimeError):
    """The cluster rejected the data set, or does not hold exactly that data."""


def value_of(key: bytes) -> bytes:
    """Return a key's value. It cannot be compressed."""
    return shake_128(key).digest(VALUE_BYTES)


def sample(keys: int, seed: str) -> Sequence[int]:
    """Return the numbers of `SAMPLE_KEYS` different keys, or of all if there are no more than that."""
    return random.Random(seed).sample(range(keys), min(keys, SAMPLE_KEYS))


def _batches(numbers: Sequence[int]) -> Iterator[list[bytes]]:
    template = KEYSPACE.encode() + b":%010d"
    for start in range(0, len(numbers), BATCH_KEYS):
        yield [template % number for number in numbers[start : start + BATCH_KEYS]]


def write_rdb(path: Path, keys: int) -> None:
    """Write the data set as an RDB file."""
    parts = (
        b"".join([b"\0" + string(key) + string(value_of(key)) for key in batch])
        for batch in _batches(range(keys))
    )
    checksum = 0
    with path.open("wb") as file:
        for part in chain([b"REDIS0011"], parts, [bytes([END])]):
            file.write(part)
            checksum = crc64(part, checksum)
        file.write(checksum.to_bytes(8, "little"))


def verify(endpoint: Endpoint, keys: int, numbers: Sequence[int]) -> None:
    """Read the keys with these numbers through one node. Raise `WrongData` if a value differs, or if the
    total number of keys is not `keys`.
    """
    with socket.create_connection((endpoint.host, endpoint.redis_port), RETRY_TIMEOUT_S) as connection:
        for batch in _batches(numbers):
            (values,) = _execute(connection, [(b"MGET", *batch)])
            for key, value in zip(batch, values, strict=True):
                if value != value_of(key):
                    raise WrongData(f"{key.decode()} is {'missing' if value is None else 'wrong'}")
        if (found := _execute(connection, [(b"DBSIZE",)])[0]) != keys:
            raise WrongData(f"found {found:,} keys instead of {keys:,}")


def _execute(connection: socket.socket, commands: Sequence[tuple[bytes, ...]]) -> list[Any]:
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
