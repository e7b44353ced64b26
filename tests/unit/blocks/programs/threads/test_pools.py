"""Each process has its own threads, also in a module's pool."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest
from tests.support.small_programs import run

POOL = ThreadPoolExecutor(1)
ON_THREAD = {
    "to_thread": asyncio.to_thread,
    "anyio": anyio.to_thread.run_sync,
    "module's pool": lambda *job: asyncio.get_running_loop().run_in_executor(POOL, *job),
}


@pytest.mark.parametrize("way", ON_THREAD)
def test_kill_reaches_the_jobs_of_its_process_alone_in_each_run(way):
    def job(done, name):
        time.sleep(2)
        done.append(name)

    async def work(done, name):
        await ON_THREAD[way](int)
        await ON_THREAD[way](job, done, name)

    async def main(cluster):
        done = []
        victim, survivor = (cluster.start(work, done, name) for name in ("victim", "survivor"))
        await asyncio.sleep(1)
        victim.kill()
        await survivor
        await asyncio.sleep(5)
        return done

    assert [run(main, seed, timeout_s=20) for seed in (1, 2)] == [["survivor"]] * 2


def test_each_process_has_its_own_limit_on_anyios_threads():
    async def limit(tokens):
        anyio.to_thread.current_default_thread_limiter().total_tokens = tokens
        await asyncio.sleep(1)
        return anyio.to_thread.current_default_thread_limiter().total_tokens

    async def main(cluster):
        return await asyncio.gather(cluster.start(limit, 1), cluster.start(limit, 2))

    assert run(main) == [1, 2]


def test_default_executor_keeps_its_settings():
    local = threading.local()

    async def main(_):
        pool = ThreadPoolExecutor(1, "mine", setattr, (local, "value", 7))
        asyncio.get_running_loop().set_default_executor(pool)
        return await asyncio.to_thread(lambda: (local.value, threading.current_thread().name))

    assert run(main) == (7, "mine_0")
