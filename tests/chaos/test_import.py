"""`comity import` copies every data type from a running Redis or from its RDB file."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from tests.support.reference_server import running, server_program

from comity.chaos.cluster import Cluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(server_program() is None, reason="redis-server 7 is not installed"),
]


@pytest.fixture
def source() -> Iterator[int]:
    yield from running(str(server_program()))


def test_import_from_live_server_copies_all_types_and_ttls(source: int, tmp_path: Path) -> None:
    old = redis.Redis(port=source)
    for number in range(300):
        old.set(f"s{number}", b"\xff" * number, px=10**9 if number % 3 else None)
        old.rpush(f"l{number}", *range(1 + number))
        old.hset(f"h{number}", mapping={str(field): field for field in range(1 + number)})
        old.sadd(f"e{number}", *range(1 + number))
        old.zadd(f"z{number}", {str(member): member / 3 for member in range(1 + number)})
        old.xadd(f"x{number}", {"field": number})
    redis.Redis(port=source, db=3).set("s1", "three")
    with Cluster(3, directory=tmp_path / "cluster") as cluster:
        cluster.start()
        port = cluster.endpoints[1].redis_port
        new = redis.Redis(port=port)
        new.set("s1", "replaced")
        command = [sys.executable, "-m", "comity", "import", f"redis://127.0.0.1:{source}"]
        command += ["--url", f"redis://127.0.0.1:{port}", "--all-databases"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr
        assert re.search(r"^imported 1,801 keys in \d+ s$", done.stdout, re.MULTILINE)
        assert new.dbsize() == 1800
        assert redis.Redis(port=port, db=3).get("s1") == b"three"
        assert new.hgetall("h299") == old.hgetall("h299")
        assert abs(new.pttl("s1") - old.pttl("s1")) < 5000
        assert new.ttl("s3") == -1


def test_import_from_rdb_file_copies_all_types_and_functions(source: int, tmp_path: Path) -> None:
    old = redis.Redis(port=source)
    old.function_load("#!lua name=l\nredis.register_function('one', function() return 1 end)")
    for number in range(200):
        old.set(f"s{number}", "x" * number, px=10**9 if number % 3 else None)
        old.rpush(f"l{number}", *range(1 + number))
        old.hset(f"h{number}", mapping={f"{field}": "y" * field for field in range(1 + number)})
        old.sadd(f"e{number}", *range(1 + number), *"ab"[: number % 3])
        old.zadd(f"z{number}", {str(member): member / 3 for member in range(1 + number)})
        old.xadd(f"x{number}", {"field": number})
        old.xgroup_create(f"x{number}", "g", 0)
        old.xreadgroup("g", "consumer", {f"x{number}": ">"})
    redis.Redis(port=source, db=3).set("s1", "three")
    old.save()
    path = Path(str(old.config_get("dir")["dir"])) / str(old.config_get("dbfilename")["dbfilename"])
    with Cluster(3, directory=tmp_path / "cluster") as cluster:
        cluster.start()
        port = cluster.endpoints[1].redis_port
        new = redis.Redis(port=port)
        command = [
            sys.executable,
            "-m",
            "comity",
            "import",
            str(path),
            "--all-databases",
            "--url",
            f"127.0.0.1:{port}",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr
        assert done.stdout.startswith("imported 1,201 keys in ")
        assert redis.Redis(port=port, db=3).get("s1") == b"three"
        assert new.fcall("one", 0) == 1
        assert new.zrange("z199", 0, -1, withscores=True) == old.zrange("z199", 0, -1, withscores=True)
        assert new.xpending("x7", "g")["pending"] == 1
        assert abs(new.pttl("s1") - old.pttl("s1")) < 5000


def test_unreachable_source_is_named_in_error() -> None:
    command = [
        sys.executable,
        "-m",
        "comity",
        "import",
        "redis://127.0.0.1:1",
        "--url",
        "127.0.0.1:2",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2
    assert "127.0.0.1:1" in done.stderr
