"""Subprocess that runs a RocksDB replica: recover, apply, flush and sync at random, then exit abruptly.

    python die_with_rocksdb.py DIRECTORY RESTARTS DURABLE

If the state matched a reference replica throughout, it prints the durable index and exits with status 9.
"""

import os
import random
import sys

sys.path.insert(0, os.getcwd())

from tests.support.state_machines import SMALL, Log, Replica

from comity.store.engines.rocksdb import RocksEngine

ENTRIES_PER_RUN = 25


def main(directory: str, restarts: int, durable: int) -> None:
    stream = random.Random(11)
    log = Log()
    for _ in range((restarts + 1) * ENTRIES_PER_RUN):
        log.now_ms += stream.randrange(2000)
        key, other = (b"%d" % stream.randrange(300) for _ in range(2))
        log.commands(
            [b"SET", key, b"x" * stream.randrange(2000), b"PX", b"%d" % stream.randrange(1, 30_000)],
            [b"APPEND", other, b"y"],
            [b"CLIENT", b"ONCE", key, b"1", b"INCR", b"n"],
            *([[b"FLUSHALL"]] if stream.random() < 0.05 else [[b"RENAME", key, other]]),
        )
    quiet = Replica(Log(), limits=SMALL)
    busy = Replica(Log(), RocksEngine(directory, flush_bytes=20_000), SMALL)
    assert durable <= busy.machine.applied <= restarts * ENTRIES_PER_RUN
    recovered = busy.machine.applied
    rng = random.Random(restarts)
    for index, entry in enumerate(log.entries, 1):
        quiet.log.entries.append(entry)
        busy.log.entries.append(entry)
        answers = quiet.catch_up()
        if index >= recovered:
            if index > recovered:
                assert busy.catch_up() == answers
            assert busy.machine.digest() == quiet.machine.digest()
            assert busy.machine.next_expiry_ms() == quiet.machine.next_expiry_ms()
            if rng.random() < 0.5:
                busy.flush()
            if rng.random() < 0.1:
                busy.sync()
    print(busy.machine.durable, flush=True)
    os._exit(9)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
