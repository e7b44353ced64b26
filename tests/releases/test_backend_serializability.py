"""Transactions are strictly serializable across processes of this release and the last one.

Every key is a list of the transactions that have changed it, so the checker can find their order.
"""

import itertools
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis
from tests.releases.old_sources import LAST, environment_of
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.targets.postgresql import PostgreSQL
from comity.checkers import Recording

pytestmark = [pytest.mark.slow, pytest.mark.processes]

# These widen the gaps between a commit's checks, its writes and its end.
SLOW_COMMITS = """CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.01); RETURN NULL; END';
    CREATE TRIGGER before BEFORE INSERT ON comity_rows EXECUTE FUNCTION pause();
    CREATE CONSTRAINT TRIGGER after AFTER INSERT OR UPDATE ON comity_rows INITIALLY DEFERRED
        FOR EACH ROW WHEN (substr(NEW.place, 1, 1) = 'o') EXECUTE FUNCTION pause()"""
INTERRUPT = """SELECT pg_{}_backend(pid) FROM (SELECT pid FROM pg_stat_activity WHERE usename = 'comity'
    AND (wait_event = 'PgSleep' OR wait_event_type = 'Lock') ORDER BY random() LIMIT 1) AS writer"""
SCRIPT = """local lists = {}
for at, key in ipairs(KEYS) do lists[at] = redis.call('LRANGE', key, 0, -1) end
for at, entry in ipairs(ARGV) do redis.call('RPUSH', KEYS[at], entry) end
return lists"""
TRANSACTIONS_PER_BANK = 24
"""Clients then move on to keys that do not exist yet."""


class NotExecuted(Exception):
    pass


def with_multi(client, keys, entries):
    with client.pipeline() as pipeline:
        for key in keys:
            pipeline.lrange(key, 0, -1)
        for key, entry in zip(keys, entries, strict=False):
            pipeline.rpush(key, entry)
        return pipeline.execute()[: len(keys)]


def with_watch(client, keys, entries):
    with client.pipeline() as pipeline:
        pipeline.watch(*keys)
        lists = [pipeline.lrange(key, 0, -1) for key in keys]
        pipeline.multi()
        for key, entry in zip(keys, entries, strict=False):
            pipeline.rpush(key, entry)
        pipeline.execute()
        return lists


def with_script(client, keys, entries):
    return client.eval(SCRIPT, len(keys), *keys, *entries)


def keys_of(kind, bank):
    return [f"{kind}:{bank}:{name}" for name in "abc"]


def connect(port):
    return redis.Redis("127.0.0.1", port, db=1, retry=None, socket_timeout=60)


class Workload:
    """A transfer books an amount on two accounts. A skewed write reads three keys, and changes one."""

    def __init__(self):
        self.recording, self.stopped = Recording((NotExecuted,)), threading.Event()
        self.numbers = itertools.count(1)
        self.commits, self.fenced = Counter(), set()

    def transact(self, client, method, keys, entries=()):
        appends = [("append", key, entry) for key, entry in zip(keys, entries, strict=False)]
        with self.recording.operation("txn", None, [("r", key, None) for key in keys] + appends) as pending:
            try:
                lists = [[*map(int, each)] for each in method(client, keys, entries)]
            except (redis.WatchError, redis.ResponseError) as error:
                if "INDETERMINATE" in str(error):
                    raise
                raise NotExecuted(error) from error
            pending.ok([("r", *each) for each in zip(keys, lists, strict=True)] + appends)
        return lists

    def audit(self, client, bank):
        assert sum(map(sum, self.transact(client, with_multi, keys_of("account", bank)))) == 0
        self.transact(client, with_multi, keys_of("skew", bank))

    def step(self, client, rng):
        number, method = next(self.numbers), rng.choice([with_multi, with_watch, with_script])
        bank = number // TRANSACTIONS_PER_BANK
        if rng.random() < 0.2:
            self.audit(client, bank)
        if rng.random() < 0.5:
            self.transact(client, method, rng.sample(keys_of("account", bank), 2), [-number, number])
        else:
            self.transact(client, method, rng.sample(keys_of("skew", bank), 3), [number])

    def run(self, port, seed):
        rng = random.Random(seed)
        with connect(port) as client:
            while not (self.stopped.is_set() or port in self.fenced):
                try:
                    with suppress(redis.ResponseError):
                        self.step(client, rng)
                        self.commits[port] += 1
                except NotExecuted as error:
                    if "attached" in str(error):
                        self.fenced.add(port)


@pytest.fixture
def postgresql():
    if missing := PostgreSQL.missing_dependency():
        pytest.skip(missing)
    with PostgreSQL(1) as server:
        yield server


@pytest.fixture
def ports(postgresql, tmp_path):
    old, *new = processes = [DisposableProcess(tmp_path, postgresql.url) for _ in range(3)]
    old.command = ["env", *map("=".join, environment_of(LAST).items()), *old.command]
    with ExitStack() as stack:
        for group in [old], new:  # The first process decides the format of the rows.
            for process in group:
                process.start()
                stack.callback(process.kill)
            for process in group:
                process.wait_for("ready node")
        yield [process.port for process in processes]


@pytest.mark.parametrize("rounds", [6, pytest.param(150, marks=pytest.mark.soak)])
def test_transfers_and_skewed_writes_are_serializable_through_cancels_and_an_attach(
    postgresql, ports, rounds
):
    def wait(what, condition):
        until(what, lambda: any(each.result() for each in clients if each.done()) or condition(), 60)

    def wait_for_commits(ports):
        wanted = Counter({port: workload.commits[port] + 4 for port in ports})
        wait("each process commits", lambda: all(workload.commits[port] >= wanted[port] for port in ports))

    postgresql.sql(SLOW_COMMITS)
    workload = Workload()
    with Cluster(1) as cluster, ThreadPoolExecutor(8) as pool:
        cluster.start()
        heir = cluster.node(1).endpoint.redis_port
        clients = [pool.submit(workload.run, port, seed) for seed, port in enumerate(ports * 2)]
        try:
            for action in itertools.islice(itertools.cycle(["cancel", "cancel", "terminate"]), rounds):
                wait("a commit is interrupted", lambda how=action: postgresql.sql(INTERRUPT.format(how)))
                wait_for_commits(ports)
            cluster.change("KEYSPACE", "ATTACH", ":db1", "URL", postgresql.url)
            clients += [pool.submit(workload.run, heir, seed) for seed in (6, 7)]
            wait_for_commits([heir])
            wait("all processes are fenced", lambda: workload.fenced == set(ports))
        finally:
            workload.stopped.set()
        for each in clients:
            each.result()
        with connect(heir) as client:
            for bank in range(next(workload.numbers) // TRANSACTIONS_PER_BANK + 1):
                workload.audit(client, bank)
    workload.recording.assert_holds("list-append", "strict-serializable")
    assert "deadlock" not in postgresql.primary.log.read_text()


@pytest.mark.soak
def test_busy_writers_starve_neither_a_flush_nor_the_last_release(postgresql, ports):
    def write(number):
        with connect(ports[1 + number % 2]) as client:
            while not stopped.is_set():
                client.incr(f"busy:{number}")

    postgresql.sql(SLOW_COMMITS)
    stopped = threading.Event()
    with ThreadPoolExecutor(8) as pool:
        writers = [pool.submit(write, number) for number in range(8)]
        try:
            for port, is_atomic in itertools.product(ports, [False, True]):
                with connect(port) as client:
                    assert [client.incr("flushed") for _ in range(5)] == [1, 2, 3, 4, 5]
                    assert client.pipeline(is_atomic).flushdb().execute() == [True]
        finally:
            stopped.set()
    for each in writers:
        each.result()
