"""A plain `def` test is simulated, unless it starts runs of its own."""

import asyncio
from functools import partial

from comity.blocks.programs.seeds.plain_tests import calls_run_async

pytest_plugins = ["pytester"]
TESTS = """
import asyncio, os, threading, time
import pytest, redis
from comity.blocks import Lock

pytestmark = pytest.mark.comity_simulation(seeds=1, nodes=1)

def count(url):
    store = redis.Redis.from_url(url)
    for _ in range(3):
        time.sleep(1)
        store.incr("n")
    return "done"

def test_plain_test_sleeps_connects_and_waits_in_virtual_time(comity_simulation):
    cluster = comity_simulation
    process = cluster.start(count, cluster.url())
    cluster.run(1.5)
    assert redis.Redis.from_url(cluster.url()).get("n") == b"1"
    cluster.run_until(lambda: cluster.execute(1, "GET", "n") == b"2")
    assert process.wait() == "done"
    assert asyncio.run(asyncio.sleep(5, "slept")) == "slept"
    assert 8 < cluster.now_s < 20

@pytest.mark.comity_simulation(seeds=3, nodes=1)
def test_plain_test_waits_for_its_faults(comity_simulation):
    def write(url):
        while True:
            redis.Redis.from_url(url).incr("n")
            time.sleep(0.5)

    comity_simulation.start(write, comity_simulation.url())
    comity_simulation.inject_faults(5, kinds=["kill"])
    assert comity_simulation.now_s > 5

@pytest.mark.comity_simulation(seeds=1, nodes=1, timeout_s=2)
def test_plain_test_that_only_drives_the_nodes_has_no_timeout(comity_simulation):
    cluster = comity_simulation
    with Lock(cluster.client(1), "lock"):
        cluster.execute(1, "SET", "key", 1, "EX", 3)
        cluster.run(4)
    cluster.restart(1)
    assert cluster.execute(1, "GET", "key") is None
    assert cluster.faults()

@pytest.mark.comity_simulation(seeds=2, nodes=1, fork=False)
def test_seed_that_moves_into_its_folder_leaves_the_next_a_directory(comity_simulation, tmp_path):
    assert os.path.isdir(os.getcwd())
    os.chdir(tmp_path)

def drive(cluster):
    return cluster.run_async(asyncio.sleep(1, threading.current_thread()))

class Service:
    def run_async(self, work):
        return asyncio.run(work)

def test_own_method_called_run_async_leaves_the_test_simulated(comity_simulation):
    Service().run_async(asyncio.sleep(0.1))
    assert time.gmtime().tm_year == 2023

def test_plain_test_may_pass_its_faults_to_asyncio_run(comity_simulation):
    def write(url):
        while True:
            redis.Redis.from_url(url).incr("n")
            time.sleep(0.05)

    comity_simulation.start(write, comity_simulation.url())
    assert asyncio.run(comity_simulation.inject_faults(5, kinds=["kill"])) is None
    assert comity_simulation.faults()

def test_plain_test_may_start_runs_of_its_own(comity_simulation):
    assert drive(comity_simulation) is drive(comity_simulation)
    comity_simulation.run(1)
"""


def test_plain_tests_pass(pytester):
    pytester.makepyfile(TESTS)
    result = pytester.runpytest_inprocess("--disable-plugin-autoload", "-p", "comity.pytest_plugin")
    result.assert_outcomes(passed=7)


def drive(cluster):
    cluster.run_async()


def idle(cluster):
    cluster.run(1)


class Driver:
    def go(self, cluster):
        drive(cluster)


def test_run_async_is_found_behind_helpers_but_not_merely_beside_them():
    def closing_over(work):
        return lambda cluster: work(cluster)  # noqa: PLW0108

    assert calls_run_async([lambda cluster: Driver().go(cluster)])
    assert calls_run_async([lambda driver: driver.go(), Driver()])
    assert calls_run_async([closing_over(partial(drive))])
    assert not calls_run_async([idle, Driver()])


def run_async(program):
    return asyncio.run(program)


def test_users_function_called_run_async_leaves_a_test_simulated():
    assert not calls_run_async([lambda: run_async(asyncio.sleep(1))])


class Service:
    def run_async(self, program):
        return asyncio.run(program)


class Wrapper:
    def run_async(self, program):
        return self.inner.run_async(program)


def test_users_method_called_run_async_counts_only_if_it_leads_to_the_clusters():
    assert not calls_run_async([lambda: Service().run_async(None)])
    assert not calls_run_async([lambda service: service.run_async(None), Service()])
    assert calls_run_async([lambda: Wrapper().run_async(None)])
    assert calls_run_async([lambda cluster: cluster.run_async(Service().run_async(None))])
