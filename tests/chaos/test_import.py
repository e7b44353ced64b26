"""`comity import` copies every data type from a running Redis or from its RDB file."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from tests.support.cli_output import run_in_process
from tests.support.reference_server import running, server_program

from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(server_program() is None, reason="redis-server 7 is not installed"),
    pytest.mark.stable_leader,
]


@pytest.fixture
def source() -> Iterator[int]:
    yield from running(str(server_program()))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def port(cluster: Cluster) -> int:
    """Empty the cluster, and return the port of one node."""
    with cluster.node(2).client(30.0) as client:
        client.flushall()
        client.function_flush()
    return cluster.node(2).endpoint.redis_port


def elements(number: int) -> range:
    """Most collections are short. Every 20th is long, as are those around the limits of the encodings."""
    is_long = number % 20 == 19 or number % 64 in (63, 0, 1)
    return range(1 + (number if is_long else number % 20))


def test_import_from_live_server_copies_all_types_and_ttls(source: int, port: int) -> None:
    old = redis.Redis(port=source)
    for number in range(300):
        old.set(f"s{number}", b"\xff" * number, px=10**9 if number % 3 else None)
        old.rpush(f"l{number}", *elements(number))
        old.hset(f"h{number}", mapping={str(field): field for field in elements(number)})
        old.sadd(f"e{number}", *elements(number))
        old.zadd(f"z{number}", {str(member): member / 3 for member in elements(number)})
        old.xadd(f"x{number}", {"field": number})
    redis.Redis(port=source, db=3).set("s1", "three")
    new = redis.Redis(port=port)
    new.set("s1", "replaced")
    done = run_in_process(
        "import", f"redis://127.0.0.1:{source}", "--url", f"redis://127.0.0.1:{port}", "--overwrite"
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^imported 1,801 keys in \d+ s$", done.stdout, re.MULTILINE)
    assert new.dbsize() == 1800
    assert redis.Redis(port=port, db=3).get("s1") == b"three"
    assert new.hgetall("h299") == old.hgetall("h299")
    assert abs(new.pttl("s1") - old.pttl("s1")) < 5000
    assert new.ttl("s3") == -1


def test_import_from_rdb_file_copies_all_types_and_functions(source: int, port: int) -> None:
    old = redis.Redis(port=source)
    old.function_load("#!lua name=l\nredis.register_function('one', function() return 1 end)")
    for number in range(200):
        old.set(f"s{number}", "x" * number, px=10**9 if number % 3 else None)
        old.rpush(f"l{number}", *elements(number))
        old.hset(f"h{number}", mapping={f"{field}": "y" * field for field in elements(number)})
        old.sadd(f"e{number}", *elements(number), *"ab"[: number % 3])
        old.zadd(f"z{number}", {str(member): member / 3 for member in elements(number)})
        old.xadd(f"x{number}", {"field": number})
        old.xgroup_create(f"x{number}", "g", 0)
        old.xreadgroup("g", "consumer", {f"x{number}": ">"})
    redis.Redis(port=source, db=3).set("s1", "three")
    old.save()
    path = Path(str(old.config_get("dir")["dir"])) / str(old.config_get("dbfilename")["dbfilename"])
    new = redis.Redis(port=port)
    done = run_in_process("import", path, "--all-databases", "--url", f"127.0.0.1:{port}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("imported 1,201 keys in ")
    assert redis.Redis(port=port, db=3).get("s1") == b"three"
    assert new.fcall("one", 0) == 1
    assert new.zrange("z199", 0, -1, withscores=True) == old.zrange("z199", 0, -1, withscores=True)
    assert new.xpending("x7", "g")["pending"] == 1
    assert abs(new.pttl("s1") - old.pttl("s1")) < 5000


def test_unreachable_source_is_named_in_error() -> None:
    source, destination = (f"127.0.0.1:{port}" for port in free_ports(2))
    done = run_in_process("import", f"redis://{source}", "--url", destination)
    assert done.returncode == 2
    assert source in done.stderr
