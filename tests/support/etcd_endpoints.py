"""Endpoints of etcd's API for unmodified programs: comity's fronts, or etcd itself to check a test."""

import json
import shutil
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, contextmanager

import pytest
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports
from comity.chaos.targets.etcd import Etcd
from comity.ops.processes import ServerProcess

TIMEOUT_S = 60


def installed(program, how):
    """Return the path of a program, or skip the test with the command that installs it."""
    return shutil.which(program) or pytest.skip(f"{program} is not on the PATH; install it with: {how}")


def open_url(url, body=None, *, method=None, headers=(), context=None, timeout_s=15):
    """Send `body` as JSON, past any proxy, and return the open response. An error status raises `OSError`."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", **dict(headers)}
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    request = urllib.request.Request(url, data, headers, method=method)
    return urllib.request.build_opener(*handlers).open(request, timeout=timeout_s)


def fetch_json(url, body=None, **options):
    with open_url(url, body, **options) as response:
        return json.loads(response.read() or "null")


class Endpoints:
    """`servers` are the processes that listen on `addresses`, and `cluster` stores their keys."""

    def __init__(self, cluster, servers, addresses):
        self.cluster = cluster
        self.servers = servers
        self.addresses = addresses
        self.urls = [f"http://{address}" for address in addresses]

    def command(self, *words):
        etcdctl = installed("etcdctl", "apt-get install etcd-client")
        timeouts = f"--dial-timeout={TIMEOUT_S}s", "--command-timeout=15s"
        return [etcdctl, f"--endpoints={','.join(self.addresses)}", *timeouts, *words]

    def etcdctl(self, *words, stdin=""):
        """Return the command's output. Raise `OSError` with its errors if it fails."""
        done = subprocess.run(
            self.command(*words),
            input=stdin,
            capture_output=True,
            check=False,
            text=True,
            timeout=2 * TIMEOUT_S,
        )
        if done.returncode:
            raise OSError(done.stderr)
        return done.stdout

    def repeat(self, *words):
        """Run an idempotent command until it succeeds, because its outcome can be unknown in a failover."""
        return until(" ".join(words), lambda: self.etcdctl(*words), TIMEOUT_S, retry_on=OSError, pause_s=0.2)

    def wait_ready(self):
        def are_healthy():
            for server in self.servers:
                server.expect_running()
            return all(fetch_json(f"{url}/health")["health"] == "true" for url in self.urls)

        until("all endpoints are healthy", are_healthy, TIMEOUT_S, retry_on=OSError, pause_s=0.05)

    def failures(self):
        """Yield 0 with everything running, 1 with the leader killed, and then a number for each endpoint
        that is killed in turn, so that a client loses the one that it uses.
        """
        yield 0
        leader = until("a leader", self.cluster.leader)
        for step, victim in enumerate([leader, *self.servers], 1):
            victim.kill()
            try:
                yield step
            finally:
                victim.start()
                self.cluster.wait_ready(TIMEOUT_S)
                self.wait_ready()


@contextmanager
def running(name, command, directory, package=None, **environment):
    """Run a program with its log in `directory`. If the block fails, print the end of the log."""
    process = ServerProcess(
        name, list(map(str, command)), directory / f"{name}.log", directory, environment=environment
    )
    process.package = package
    process.start()
    try:
        yield process
    except BaseException:
        print(f"--- {name}\n{process.tail(40)}")
        raise
    finally:
        process.kill()


def cluster_url(cluster):
    return "redis://" + ",".join(node.endpoint.redis_address for node in cluster.nodes)


def front_command(url, address, *options):
    return [sys.executable, "-m", "comity", "etcd", "--url", url, "--listen", address, *options]


@contextmanager
def comity_endpoints(package=None):
    """Three nodes and two fronts. `package` is the source of another release for them to run."""
    with Cluster(3) as cluster, ExitStack() as stack:
        for node in cluster.nodes:
            node.package = package
        cluster.start(TIMEOUT_S)
        addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
        fronts = [
            stack.enter_context(
                running(
                    f"front-{number}",
                    front_command(cluster_url(cluster), address),
                    cluster.directory,
                    package,
                )
            )
            for number, address in enumerate(addresses, 1)
        ]
        endpoints = Endpoints(cluster, fronts, addresses)
        endpoints.wait_ready()
        yield endpoints


@contextmanager
def etcd_endpoints(members=3):
    installed("etcd", "apt-get install etcd-server")
    with Etcd(members) as etcd:
        yield Endpoints(etcd, etcd.nodes, [f"{node.host}:{node.port}" for node in etcd.nodes])
