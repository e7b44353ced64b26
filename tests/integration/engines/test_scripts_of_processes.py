"""Disposable processes on real backends share their scripts."""

import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.node.txn.lua.cache import MAX_SCRIPT_BYTES
from comity.ops.processes import ServerProcess

pytestmark = pytest.mark.soak

GUIDE = Path(__file__).parents[3] / "docs/operating/external-backends.md"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start(stack, directory, url):
    process = DisposableProcess(directory, url)
    stack.callback(process.client.close)
    stack.callback(process.kill)
    process.start()
    process.wait_for("ready node")
    return process


def start_balancer(stack, directory, processes):
    """Run the guide's HAProxy configuration, and return its port."""
    (port,) = free_ports(1)
    text = re.search("(listen comity.*?) +server process1", GUIDE.read_text(), re.DOTALL)[1]
    servers = [f"server p{each.port} 127.0.0.1:{each.port} port {each.admin_port}\n" for each in processes]
    (file := directory / "haproxy.cfg").write_text(text.replace(":6379", f":{port}") + "".join(servers))
    balancer = ServerProcess("haproxy", ["haproxy", "-db", "-f", str(file)], directory / "haproxy.log")
    stack.callback(balancer.kill)
    balancer.start()
    return port


@pytest.mark.parametrize("backend", ["postgresql", "etcd"])
def test_largest_scripts_outlive_their_process_until_they_are_displaced_or_flushed(
    urls, backend, stack, tmp_path
):
    first = start(stack, tmp_path, urls[backend])
    small = [first.client.script_load(f"return {number}") for number in range(200)]
    large = [first.client.script_load(f"return {number}".ljust(MAX_SCRIPT_BYTES)) for number in range(16)]
    first.kill()
    second = start(stack, tmp_path, urls[backend])
    assert second.client.script_exists(*small, *large) == [False] * 200 + [True] * 16
    assert [second.client.evalsha(sha, 0) for sha in large] == [*range(16)]
    second.client.script_flush()
    assert second.client.script_exists(*large) == [False] * 16


@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs `apt-get install haproxy`")
def test_pyrate_limiter_fails_no_call_behind_a_balancer(postgresql, stack, tmp_path):
    pyrate = pytest.importorskip("pyrate_limiter")
    processes = [start(stack, tmp_path, postgresql.url) for _ in range(2)]
    client = stack.enter_context(redis.Redis("127.0.0.1", start_balancer(stack, tmp_path, processes)))
    until("the balancer", client.ping, retry_on=redis.ConnectionError)
    bucket = pyrate.RedisBucket.init([pyrate.Rate(30, pyrate.Duration.HOUR)], client, "bucket")
    limiter, granted = stack.enter_context(pyrate.Limiter(bucket)), []
    for _ in range(40):
        client.connection_pool.disconnect()  # The next connection leads to the other process.
        granted.append(limiter.try_acquire("job", blocking=False))
    assert granted == [True] * 30 + [False] * 10
    assert all("cmdstat_evalsha" in each.client.info("commandstats") for each in processes)
