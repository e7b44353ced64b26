"""The manual's usual setup: three secure nodes, `comity-outage wait`, and HAProxy or Sentinel.

Five job queues use one cluster side by side, in `make soak` each in both ways. `pytest -rP` prints what
each fault cost.
"""

import itertools
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace

import pytest
import redis
from benchmarks.haproxy import haproxy
from tests.chaos.recipe import LIBRARIES, Application, balancer_url, setup_commands, write_sentinel_settings
from tests.support.job_queues import PATIENCE_S
from tests.support.waiting import until

from comity.chaos.cluster import Cluster, connect
from comity.chaos.network import CannotCutLinks, Namespaces
from comity.chaos.ports import free_ports
from comity.ops.login import Login

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs `apt-get install haproxy`")

OUTAGE_S = 10
LATE_S = 40
"""After a crash or a partition, a job that is this late counts as harmed."""


@pytest.fixture
def cluster(tmp_path):
    try:
        network = Namespaces([1, 2, 3])
    except CannotCutLinks as missing:
        pytest.skip(str(missing))
    with Cluster(3, network=network, directory=tmp_path / "cluster", secure=True) as cluster:
        cluster.start(PATIENCE_S)
        for words in setup_commands():
            cluster.change(*words)
        yield cluster


@contextmanager
def running_haproxy(cluster, endpoints, directory):
    (port,) = free_ports(1)
    nodes = [(each.redis_address, each.admin_address) for each in endpoints]
    with ExitStack() as stack:
        stack.callback((balancer := haproxy(directory, port, nodes, cluster.login.ca)).kill)
        balancer.start()
        yield port


@pytest.fixture
def port(cluster, tmp_path):
    """The port of an HAProxy that has found the leader."""
    with running_haproxy(cluster, cluster.endpoints, tmp_path) as port:
        wait_for_route(cluster, port, lambda node: node is cluster.leader()).close()
        yield port


def node_of(cluster, connection):
    return next(node for node in cluster.nodes if node.endpoint.redis_address == connection["laddr"])


def client_at(port):
    return connect("127.0.0.1", port, PATIENCE_S, Login(False, "jobs", "APP_PASSWORD"))


def wait_for_route(cluster, port, is_wanted):
    """Return a client once three connections in a row have reached a wanted node, which is not by turns."""
    client = client_at(port)

    def reconnect():
        client.close()
        return is_wanted(node_of(cluster, client.client_info()))

    until(
        "the route",
        lambda: all(reconnect() for _ in range(3)),
        PATIENCE_S,
        retry_on=redis.RedisError,
        pause_s=0.2,
    )
    return client


def move_leader(cluster, node):
    login = {"COMITY_URL": cluster.login.url(node.endpoint.redis_address), "COMITY_CA": cluster.login.ca}
    command = [sys.executable, "-m", "comity", "member", "transfer", str(node.number)]
    subprocess.run(command, env=os.environ | login, check=True, timeout=PATIENCE_S)


def isolate(cluster, nodes):
    for source, target in itertools.permutations(cluster.nodes, 2):
        if source in nodes or target in nodes:
            cluster.network.cut(source.number, target.number)


def test_haproxy_follows_the_leader_and_closes_no_connection(cluster, port):
    with wait_for_route(cluster, port, lambda node: node is cluster.leader()) as client:
        before = client.client_info()
        move_leader(cluster, cluster.node(node_of(cluster, before).number % 3 + 1))
        wait_for_route(cluster, port, lambda node: node is cluster.leader()).close()
        assert client.client_info()["addr"] == before["addr"]
    cluster.wait_leader(PATIENCE_S).kill()
    with client_at(port) as client:  # No check has noticed the crash yet.
        assert client.ping()


@pytest.mark.soak
def test_haproxy_uses_a_ready_node_if_it_finds_no_leader(cluster, tmp_path):
    leader = cluster.wait_leader(PATIENCE_S)
    unreachable = replace(leader.endpoint, admin_port=leader.endpoint.admin_port + 1)
    endpoints = [unreachable if node is leader else node.endpoint for node in cluster.nodes]
    first = next(node for node in cluster.nodes if node is not leader)
    with (
        running_haproxy(cluster, endpoints, tmp_path) as port,
        wait_for_route(cluster, port, lambda node: node is first) as client,
    ):
        assert client.set("key", "value")


@pytest.mark.soak
def test_haproxy_closes_the_connections_of_a_node_that_hangs(cluster, port):
    with client_at(port) as client:
        node_of(cluster, client.client_info()).pause()
        with pytest.raises(redis.ConnectionError):
            client.ping()
        assert client.set("key", "value")


class Run:
    """The applications of one cluster, and the faults that they meet."""

    def __init__(self, cluster):
        self.cluster, self.applications = cluster, {}

    def wait_for_all(self, what, condition, timeout_s=PATIENCE_S):
        pending = dict(self.applications)

        def holds():
            for name, each in self.applications.items():
                each.check_processes()
                if name in pending and condition(each):
                    del pending[name]
            return not pending

        try:
            until(what, holds, timeout_s, pause_s=0.3)
        except AssertionError as error:
            error.add_note("\n".join(f"{name}: {each.complaints()}" for name, each in pending.items()))
            raise

    def run_new_jobs(self):
        """Wait until each application has run a job that it has not sent yet."""
        old = {each: each.recent("sent") for each in self.applications.values()}
        for each in self.applications.values():
            each.start_producers()
        self.wait_for_all("new jobs run", lambda each: each.recent("ran").keys() - old[each].keys())

    def busiest_node(self):
        with self.cluster.node(1).client(PATIENCE_S) as client:  # The list covers the whole cluster.
            connections = [each for each in client.client_list() if each["user"] == "jobs"]
        return Counter(node_of(self.cluster, each) for each in connections).most_common(1)[0][0]

    def recover(self):
        self.cluster.network.heal()
        self.cluster.start(PATIENCE_S)
        self.run_new_jobs()

    def harm(self, title, timeout_s):
        """Let the jobs finish, and then print and return the counts of each application."""
        for each in self.applications.values():
            each.pause_only(each.libraries)
        for each in self.applications.values():
            each.pause_producers()
        with self.cluster.node(1).client(PATIENCE_S) as client:

            def is_done(each):
                has_run = each.recent("sent").keys() <= each.recent("ran").keys()
                return has_run and not each.counts(client)["not recorded"]

            with suppress(AssertionError):  # The counts say what is missing.
                self.wait_for_all("the jobs finish", is_done, timeout_s)
            counts = {name: each.counts(client) for name, each in self.applications.items()}
        print(title)
        for name, each in self.applications.items():
            print(f"  {name:18}", ", ".join(f"{count} {kind}" for kind, count in counts[name].items()))
            each.reset_counts()
        return counts


@pytest.fixture
def start(cluster, port, tmp_path):
    """A function that starts the applications, and returns their `Run`."""

    def start(workers, longest_s, balanced=LIBRARIES):
        """Every library uses Sentinel. Those in `balanced` also use HAProxy."""
        run, durations_s = Run(cluster), (0.1, 0.3, 0.1, longest_s, 0.1, 0.2, 0.1, 0.3 * longest_s, 0.1, 0.5)
        for library, (database, way) in itertools.product(LIBRARIES, enumerate(("sentinel", "haproxy"))):
            if way == "haproxy" and library not in balanced:
                continue
            (directory := tmp_path / f"{library}-{way}").mkdir()
            write_sentinel_settings(directory, cluster)
            url = balancer_url(library, port, database) if way == "haproxy" else way
            application = Application(directory, library, url, database, workers, durations_s)
            run.applications[directory.name] = stack.enter_context(closing(application))
        for each in run.applications.values():  # They then stop side by side.
            stack.callback(each.terminate)
        run.run_new_jobs()
        return run

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    ("workers", "longest_s", "restarts", "balanced"),
    [
        pytest.param(1, 5, 1, ["rq"], id="short"),
        pytest.param(3, 10, 6, LIBRARIES, id="full", marks=pytest.mark.soak),
    ],
)
def test_restarts_and_a_short_outage_harm_no_job_and_no_worker(
    cluster, start, workers, longest_s, restarts, balanced
):
    run = start(workers, longest_s, balanced)
    for _ in range(restarts):
        assert run.busiest_node().stop() == 0
        run.recover()
    isolate(cluster, cluster.nodes)
    time.sleep(OUTAGE_S)
    run.recover()
    for name, counts in run.harm(f"{restarts} restarts and an outage", PATIENCE_S).items():
        harm = {kind: counts[kind] for kind in ("not run", "not recorded", "exits") if counts[kind]}
        assert not harm, (name, run.applications[name].complaints())


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["kill", "partition"])
def test_work_resumes_while_the_node_of_the_clients_stays_away(cluster, start, fault):
    run = start(workers=3, longest_s=10)
    run.wait_for_all("a steady flow", lambda each: len(each.recent("ran")) >= 5)
    node, began_s = run.busiest_node(), time.monotonic()
    if fault == "kill":
        node.kill()
    else:
        isolate(cluster, [node])
    run.run_new_jobs()
    title = f"{fault}: all applications ran new jobs after {time.monotonic() - began_s:.0f} s"
    run.run_new_jobs()  # The first may have been on its way before the fault.
    run.recover()
    run.harm(title, LATE_S)
