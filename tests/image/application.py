"""An application that runs in the admin pod and uses plain redis-py.

`write` sets new keys through the Service until the file `stop` exists, and then writes `writes.json`.
`lost HOST` prints how many of the acknowledged writes that host lacks.
"""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

HERE = Path(__file__).parent
WRITERS = 4
WRITES_PER_CONNECTION = 200
PAUSE_S = 0.01


def connect(host):
    return redis.Redis(
        host,
        username="admin",
        password=Path("/secrets/password").read_text(),
        ssl=True,
        ssl_ca_certs="/secrets/ca.crt",
        socket_connect_timeout=2,
        socket_timeout=30,
        retry=Retry(NoBackoff(), 0),
    )


def value_of(key):
    return key.encode().ljust(1000, b".")


def write(writer):
    """Return the wait for each acknowledged key, and the errors. A failed write is repeated."""
    client, waits_s, errors = connect("comity"), {}, []
    while not (HERE / "stop").exists():
        key, began_s = f"orders:{writer}:{len(waits_s)}", time.monotonic()
        while key not in waits_s:
            try:
                client.set(key, value_of(key))
                waits_s[key] = time.monotonic() - began_s
            except redis.RedisError as error:
                errors.append(f"{type(error).__name__}: {error}")
            time.sleep(PAUSE_S)
        (HERE / "writing").touch()
        if len(waits_s) % WRITES_PER_CONNECTION == 0:
            client.connection_pool.disconnect()
    return waits_s, errors


def write_until_stopped():
    waits_s, errors = {}, []
    for its_waits_s, its_errors in ThreadPoolExecutor(WRITERS).map(write, range(WRITERS)):
        waits_s |= its_waits_s
        errors += its_errors
    (HERE / "draft").write_text(json.dumps({"waits_s": waits_s, "errors": errors}))
    (HERE / "draft").rename(HERE / "writes.json")


def count_lost(host):
    client, keys = connect(host), list(json.loads((HERE / "writes.json").read_text())["waits_s"])
    values = [value for at in range(0, len(keys), 500) for value in client.mget(keys[at : at + 500])]
    return sum(value != value_of(key) for key, value in zip(keys, values, strict=True))


if __name__ == "__main__":
    if sys.argv[1] == "write":
        write_until_stopped()
    else:
        print(count_lost(sys.argv[2]))
