"""Small services made of unmodified libraries, for test_library_seeds.py.

Each program takes a cluster and a folder, injects every kind of fault, and asserts what its docstring says.
It returns how many of its calls were acknowledged and how many failed.
"""

import asyncio
import itertools
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import aiohttp.web
import fastapi
import flask
import httpx
import huey
import redis
import redis.asyncio
import requests
import rq
import sqlalchemy
import sqlalchemy.orm
import uvicorn
import werkzeug.serving
from django.core.cache.backends.redis import RedisCache

from comity.blocks.programs.run.faults import KINDS

FAULTS_S = 8
PAUSE_S = 0.5
"""The longest time between two calls of one caller."""
TIMEOUT_S = 2


def connect(url, module=redis):
    return module.Redis.from_url(url, socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S)


class Calls:
    """Numbered calls, with the replies of those that were acknowledged. `errors` may end a call."""

    def __init__(self, *errors):
        self.errors, self.replies, self.counts = errors, {}, Counter()
        self._numbers = itertools.count()

    def repeat(self, call):
        for number in self._numbers:
            time.sleep(random.uniform(0, PAUSE_S))
            try:
                self._acknowledge(number, call(number))
            except self.errors:
                self.counts["failed"] += 1

    async def repeat_async(self, call):
        for number in self._numbers:
            await asyncio.sleep(random.uniform(0, PAUSE_S))
            try:
                self._acknowledge(number, await call(number))
            except self.errors:
                self.counts["failed"] += 1

    async def survive_faults(self, cluster, callers):
        """Inject faults, wait until new calls succeed, and kill the callers."""
        await cluster.inject_faults(FAULTS_S, kinds=KINDS)
        first_new = next(self._numbers)
        while sum(number > first_new for number in self.replies) < 4:  # The run's timeout bounds this.
            await asyncio.sleep(0.25)
        for caller in callers:
            caller.kill()

    def _acknowledge(self, number, reply):
        self.replies[number] = reply
        self.counts["acknowledged"] += 1


async def check_orders(cluster, calls, serve, *callers):
    """The server at shop:8000 appends each order to a list, and replies with the list's length."""
    cluster.start(serve, name="shop")
    await calls.survive_faults(cluster, [cluster.start(caller) for caller in callers])
    orders = list(map(int, cluster.execute(1, "LRANGE", "orders", 0, -1)))
    assert len(set(orders)) == len(orders)
    assert {number: orders.index(number) + 1 for number in calls.replies} == calls.replies
    return calls.counts


async def with_fastapi(cluster, folder):
    """A `def` handler stores each acknowledged order once, in the place that its reply gave"""
    calls = Calls(httpx.HTTPError)

    async def serve():
        app, store = fastapi.FastAPI(), connect(cluster.url())

        @app.post("/orders/{number}")
        def order(number: int):
            try:
                return store.rpush("orders", number)
            except redis.RedisError as error:
                raise fastapi.HTTPException(503) from error

        await uvicorn.Server(uvicorn.Config(app, host="0.0.0.0", port=8000, log_config=None)).serve()

    options = {"base_url": "http://shop:8000", "timeout": TIMEOUT_S, "trust_env": False}

    def call():
        with httpx.Client(**options) as client:
            calls.repeat(lambda number: client.post(f"/orders/{number}").raise_for_status().json())

    async def call_async():
        async def order(number):
            return (await client.post(f"/orders/{number}")).raise_for_status().json()

        async with httpx.AsyncClient(**options) as client:
            await calls.repeat_async(order)

    return await check_orders(cluster, calls, serve, call, call_async)


async def with_aiohttp(cluster, folder):
    """The same, with its server and client, and `redis.asyncio`"""
    calls = Calls(aiohttp.ClientError, TimeoutError)

    async def serve():
        async def order(request):
            try:
                return aiohttp.web.json_response(await store.rpush("orders", request.match_info["number"]))
            except redis.RedisError as error:
                raise aiohttp.web.HTTPServiceUnavailable from error

        app, store = aiohttp.web.Application(), connect(cluster.url(), redis.asyncio)
        app.router.add_post("/orders/{number}", order)
        runner = aiohttp.web.AppRunner(app)
        await runner.setup()
        await aiohttp.web.TCPSite(runner, port=8000).start()
        await asyncio.Event().wait()

    async def call():
        async def order(number):
            async with session.post(f"http://shop:8000/orders/{number}") as response:
                return await response.json()

        timeout = aiohttp.ClientTimeout(TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout, raise_for_status=True) as session:
            await calls.repeat_async(order)

    return await check_orders(cluster, calls, serve, call, call)


async def with_flask(cluster, folder):
    """The same, with a thread for each request"""
    calls = Calls(requests.RequestException)

    def serve():
        app, store = flask.Flask("shop"), connect(cluster.url())
        app.post("/orders/<int:number>")(lambda number: str(store.rpush("orders", number)))
        app.register_error_handler(redis.RedisError, lambda error: ("", 503))
        werkzeug.serving.make_server("0.0.0.0", 8000, app, threaded=True).serve_forever()

    def call():
        def order(number):
            response = session.post(f"http://shop:8000/orders/{number}", timeout=TIMEOUT_S)
            response.raise_for_status()
            return int(response.text)

        with requests.Session() as session:
            session.trust_env = False
            calls.repeat(order)

    return await check_orders(cluster, calls, serve, call, call)


async def with_django(cluster, folder):
    """Of four threads that `add` a key to its cache, at most one wins. Its value stays until it expires"""
    calls, lifetime_s = Calls(redis.RedisError), 300

    def open_cache(node):
        return RedisCache(cluster.url(node), {"OPTIONS": {"socket_timeout": TIMEOUT_S}})

    def claim(node):
        cache = open_cache(node)
        with ThreadPoolExecutor(2) as pool:

            def race(number):
                key = number // 2
                won = list(pool.map(lambda side: cache.add(key, (number, side), lifetime_s), (0, 1)))
                return [(key, (number, side)) for side in (0, 1) if won[side]]

            calls.repeat(race)

    def check():
        cache, winners = open_cache(3), list(itertools.chain(*calls.replies.values()))
        assert winners
        assert len(dict(winners)) == len(winners)
        assert cache.get_many(dict(winners)) == dict(winners)
        key = winners[0][0]
        assert cache.touch(key, 1)
        time.sleep(1.5)
        assert cache.get(key) is None

    await calls.survive_faults(cluster, [cluster.start(claim, node) for node in (1, 2)])
    await cluster.start(check)
    return calls.counts


class Table(sqlalchemy.orm.DeclarativeBase):
    pass


class Order(Table):
    __tablename__ = "orders"
    number = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    place = sqlalchemy.Column(sqlalchemy.Integer)


async def with_sqlalchemy(cluster, folder):
    """A transaction around a call to the store leaves a row only if it commits, also after a kill"""
    calls = Calls(redis.RedisError, sqlalchemy.exc.OperationalError)

    def open_database():
        # SQLite would wait for a lock in real time, while its holder cannot run.
        return sqlalchemy.create_engine(f"sqlite:///{folder}/orders.db", connect_args={"timeout": 0})

    def take_orders(node):
        sessions, store = sqlalchemy.orm.sessionmaker(open_database()), connect(cluster.url(node))

        def order(number):
            with sessions.begin() as session:
                session.add(row := Order(number=number))
                session.flush()
                row.place = place = store.rpush("orders", number)
            return place

        calls.repeat(order)

    database = open_database()
    Table.metadata.create_all(database)
    await calls.survive_faults(cluster, [cluster.start(take_orders, node) for node in (1, 2)])
    with database.connect() as connection:
        assert dict(connection.execute(sqlalchemy.select(Order.number, Order.place)).all()) == calls.replies
    database.dispose()
    orders = list(map(int, cluster.execute(1, "LRANGE", "orders", 0, -1)))
    assert {number: orders.index(number) + 1 for number in calls.replies} == calls.replies
    return calls.counts


async def with_huey(cluster, folder):
    """With `acks=True`, two threaded consumers run every acknowledged job, or keep it as a dead letter"""
    calls, done = Calls(redis.RedisError), set()

    def job(number):
        time.sleep(random.uniform(0, 0.3))
        done.add(number)

    def open_queue(node):
        pool = connect(cluster.url(node)).connection_pool
        queue = huey.RedisHuey("jobs", connection_pool=pool, acks=True, lease_timeout=5)
        return queue, queue.task()(job)

    def consume(node):
        open_queue(node)[0].create_consumer(workers=2, max_delay=1).run()

    def requeue_dead_letters():
        storage = open_queue(3)[0].storage
        while calls.replies.keys() - done:
            storage.dlq_requeue()
            time.sleep(1)

    for node in (1, 2):
        cluster.start(consume, node)
    await calls.survive_faults(cluster, [cluster.start(lambda: calls.repeat(open_queue(3)[1]))])
    await cluster.start(requeue_dead_letters)
    return calls.counts


def square(number):
    time.sleep(random.uniform(0, 0.3))
    return number**2


async def with_rq(cluster, folder):
    """Two `SimpleWorker`s drain the queue. No acknowledged job loses its record or its result"""
    calls = Calls(redis.RedisError)

    def work(node):
        while True:  # A worker quits when the store does not answer.
            with suppress(redis.RedisError):
                rq.SimpleWorker(["default"], connection=connect(cluster.url(node))).work()
            with suppress(redis.RedisError, rq.exceptions.StopRequested):  # Its SIGTERM handler stays.
                time.sleep(0.5)

    def produce():
        queue = rq.Queue(connection=connect(cluster.url(3)))
        calls.repeat(lambda number: queue.enqueue(square, number).id)

    def check():
        store = connect(cluster.url())
        while rq.Queue(connection=store).count:
            time.sleep(0.5)
        time.sleep(1)
        jobs = {number: rq.job.Job.fetch(name, store) for number, name in calls.replies.items()}
        results = {number: job.return_value() for number, job in jobs.items() if job.is_finished}
        assert max(jobs) in results
        assert results == {number: number**2 for number in results}

    def on_dead_thread(failure):  # A worker's thread for commands ends when its connection breaks.
        assert isinstance(failure.exc_value, redis.RedisError)

    with mock.patch("threading.excepthook", on_dead_thread):
        for node in (1, 2):
            cluster.start(work, node)
        await calls.survive_faults(cluster, [cluster.start(produce)])
        await cluster.start(check)
    return calls.counts
