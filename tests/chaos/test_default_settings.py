"""Unmodified frameworks work with their default settings when their processes use different nodes.

The tests share one cluster, and run the programs in `applications/`. They install the npm and PyPI packages
into `build/applications` (delete it to renew them). The other packages come from Debian:

    apt-get install npm php-cli php-laravel-framework php-predis php-redis ruby-sidekiq \
        prometheus-redis-exporter
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
import redis
from tests.support.frameworks import INSTALLED, PROGRAMS, install_once
from tests.support.waiting import until

from comity.chaos.cluster import Cluster

pytestmark = pytest.mark.soak

NODE_PACKAGES = [
    "bullmq",
    "ioredis",
    "redis4@npm:redis@4",  # BullMQ does not accept this version under the name `redis`.
    "redis-om",
    "socket.io",
    "socket.io-client",
    "@socket.io/redis-adapter",
]
PYTHON_PACKAGES = ["django", "celery[redis]"]
JOBS = 200


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # `comity up` gives its nodes replica ports in the same way.
    with Cluster(3, directory=tmp_path_factory.mktemp("cluster"), options=["--replica-port=-1"]) as cluster:
        cluster.start()

        def has_databases():
            with suppress(redis.ResponseError), redis.Redis(port=cluster.endpoints[0].redis_port, db=1) as db:
                return db.ping()
            return False

        until("the newest cluster format", has_databases)
        yield cluster


@pytest.fixture
def ports(cluster):
    """The Redis ports of a follower and of the leader of an empty cluster."""
    leader = cluster.wait_leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    with leader.client(60) as client:
        client.flushall()
    return [follower.endpoint.redis_port, leader.endpoint.redis_port]


@contextmanager
def no_election(cluster):
    def terms():
        statuses = [json.loads(node.admin_get("/status", 30)[1]) for node in cluster.nodes]
        return {
            (number, name): group["term"]
            for number, status in enumerate(statuses)
            for name, group in status["groups"].items()
            if name != ":db1"  # The balancer may transfer the leadership of a new database.
        }

    before = terms()
    assert before[0, "default"] > 0
    yield
    after = terms()
    assert {key: after[key] for key in before} == before


def require(program, debian_package):
    if shutil.which(program) is None:
        pytest.skip(f"needs `apt-get install {debian_package}`")


def require_php(library, debian_package):
    require("php", "php-cli")
    if subprocess.run(["php", "-r", f"require '{library}/autoload.php';"], check=False).returncode:
        pytest.skip(f"needs `apt-get install {debian_package}`")


def run(*command, timeout_s=120, **options):
    """Run a program that must succeed, and return its output."""
    words = [str(word) for word in command]
    return subprocess.run(
        words, stdout=subprocess.PIPE, text=True, check=True, timeout=timeout_s, **options
    ).stdout


@contextmanager
def running(*command, **options):
    with subprocess.Popen([str(word) for word in command], **options) as process:
        try:
            yield
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(30)
            process.kill()


def environment(port, **more):
    return {**os.environ, "REDIS_URL": f"redis://127.0.0.1:{port}", **more}


@pytest.fixture(scope="module")
def node_program():
    require("npm", "npm")
    directory = INSTALLED / "node-packages"
    install_once(directory, "npm", "install", "--prefix", directory, *NODE_PACKAGES)

    def node_program(name, *arguments, **options):
        return json.loads(run("node", shutil.copy(PROGRAMS / name, directory), *arguments, **options))

    return node_program


@pytest.fixture
def python_path():
    directory = INSTALLED / "python-packages"
    install_once(directory, sys.executable, "-m", "pip", "install", "--target", directory, *PYTHON_PACKAGES)
    return os.pathsep.join([str(directory), str(PROGRAMS)])


@pytest.fixture
def laravel():
    require_php("Illuminate", "php-laravel-framework php-redis")
    return lambda *arguments: run("php", PROGRAMS / "laravel.php", *arguments, timeout_s=900)


def work_until_empty(laravel, ports):
    """Run a Laravel worker for each port, and return the sorted numbers of the jobs that ran."""
    with ThreadPoolExecutor(len(ports)) as pool:
        outputs = pool.map(lambda port: laravel(port, "work"), ports)
        return sorted(int(number) for output in outputs for number in output.split())


def test_laravel_runs_each_queued_job_once_after_its_cache_is_cleared(laravel, ports):
    first, second = ports
    laravel(first, "push", JOBS)
    laravel(first, "fill-cache")
    cached = {"name": "Ada", "hits": "2", "tagged": "yes", "locked": True}
    assert json.loads(laravel(second, "read-cache")) == cached
    laravel(second, "clear-cache")
    cleared = {"name": None, "hits": None, "tagged": None, "locked": True}  # Locks are in database 0.
    assert json.loads(laravel(first, "read-cache")) == cleared
    assert work_until_empty(laravel, ports) == list(range(JOBS))
    assert laravel(first, "size") == "0"


def test_predis_with_sentinel_reads_its_write_from_a_replica(ports):
    require_php("Predis", "php-predis")
    found = json.loads(run("php", PROGRAMS / "predis_sentinel.php", *ports))
    assert found == {"before": None, "after": "written", "writer": "master", "reader": "slave"}


def test_sidekiq_runs_plain_scheduled_and_retried_jobs_once(ports):
    require("sidekiq", "ruby-sidekiq")
    program = PROGRAMS / "sidekiq_jobs.rb"
    with ExitStack() as workers:
        for port in ports:
            workers.enter_context(running("sidekiq", "-r", program, env=environment(port)))
        assert json.loads(run("ruby", program, JOBS, env=environment(ports[0]))) == {"failed": 1, "left": 0}
    with redis.Redis(port=ports[1]) as client:
        assert client.hgetall("sidekiq-visits") == {b"%d" % page: b"1" for page in range(JOBS)}


def test_celery_runs_each_queued_task_once_after_django_clears_its_cache(python_path, ports):
    environments = [environment(port, PYTHONPATH=python_path) for port in ports]
    program = [sys.executable, PROGRAMS / "django_celery.py"]
    queued = json.loads(run(*program, "enqueue", JOBS, env=environments[0]))
    assert queued["cached"] == [11_999, None]
    with ExitStack() as workers:
        for number, variables in enumerate(environments):
            worker = ["-m", "celery", "-A", "django_celery", "worker", "-n", f"worker{number}"]
            workers.enter_context(running(sys.executable, *worker, env=variables))
        found = json.loads(run(*program, "collect", queued["group"], env=environments[1]))
    assert found == {"pages": list(range(JOBS)), "visits": JOBS}


def test_bullmq_runs_flows_and_lists_the_workers_of_both_nodes(node_program, ports):
    found = node_program("bullmq_flows.mjs", *ports, JOBS)
    assert found == {"pages": list(range(JOBS)), "results": ["delayed", "flaky", ["a", "b"]], "workers": 2}


def test_redis_om_creates_its_first_index_and_searches_it_at_another_node(node_program, ports):
    assert node_program("redis_om.mjs", *ports) == {
        "near": ["Island bakery"],
        "fuzzy": ["Harbour books"],
        "documents": 2,
        "error": "Unknown index name",
    }


def test_socket_io_reaches_the_sockets_of_both_nodes(node_program, ports):
    found = node_program("socket_io.mjs", *ports)
    assert found == {"sockets": [2, 2], "news": ["hello", "hello"], "answers": ["here", "here"]}


def test_node_redis_4_scans_every_key_and_element(node_program, ports):
    found = node_program("node_redis.mjs", *ports, 3000)
    assert found == {"keys": 3000, "hash": 3000, "set": 3000, "zset": 3000}


def scrape_exporter(port):
    """Run redis_exporter against a node, and return its samples by name."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    lines = []

    def scraped():
        with suppress(OSError), urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as response:
            lines.extend(response.read().decode().splitlines())
        return bool(lines)

    options = ["-redis.addr", f"redis://127.0.0.1:{port}", "-web.listen-address", address]
    with running("prometheus-redis-exporter", *options):
        until("the exporter's metrics", scraped)
    samples = (line.rsplit(" ", 1) for line in lines if line.startswith("redis_"))
    return {name: float(value) for name, value in samples}


def test_redis_exporter_reports_the_keys_and_statistics_of_each_node(ports):
    require("prometheus-redis-exporter", "prometheus-redis-exporter")
    for port in ports:
        for database in (0, 1):
            with redis.Redis(port=port, db=database) as client:
                client.mset({f"key:{number}": 1 for number in range(3 + database)})
                assert [client.get("key:0"), client.get("missing")] == [b"1", None]
    for port in ports:
        samples = scrape_exporter(port)
        assert samples["redis_up"] == samples['redis_exporter_last_scrape_error{err=""}'] + 1 == 1
        assert [samples[f'redis_db_keys{{db="db{database}"}}'] for database in (0, 1)] == [3, 4]
        for name in (
            "redis_memory_used_bytes",
            "redis_cpu_user_seconds_total",
            "redis_connected_clients",
            "redis_keyspace_hits_total",
            "redis_keyspace_misses_total",
            'redis_commands_total{cmd="get"}',
        ):
            assert samples[name] > 0, name


def test_bullmq_adds_drains_and_cleans_20_000_jobs_without_an_election(cluster, node_program, ports):
    with no_election(cluster):
        found = node_program("bullmq_bulk.mjs", *ports, 20_000, timeout_s=600)
    assert found == {"waiting": [20_000, 0, 20_000, 0], "cleaned": 20_000}
    with redis.Redis(port=ports[0]) as client:
        assert client.keys("bull:bulk:[0-9]*") == []


def test_laravel_drains_50_000_due_jobs_without_an_election(cluster, laravel, ports):
    with no_election(cluster):
        laravel(ports[0], "schedule", 50_000)
        assert laravel(ports[1], "size") == "50000"
        assert work_until_empty(laravel, ports * 8) == list(range(50_000))
    assert laravel(ports[0], "size") == "0"
