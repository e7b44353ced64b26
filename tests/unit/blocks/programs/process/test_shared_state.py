"""A variable of a module must not join processes that run callables."""

import asyncio
import importlib
import sys

import pytest
from tests.support.small_programs import run

SOURCE = """
import time
number, counts, nested, large = 0, {"n": 0}, {"a": []}, list(range(999))

class Cache:
    known = set()
    def __init__(self):
        self.hits = 0

cache = Cache()

def one(statement, *_):
    exec(statement, globals())
    time.sleep(1)

def other(statement, *_):
    exec(statement, globals())

async def blocking(statement):
    time.sleep(0.5)
    exec(statement, globals())
"""
CHANGES = {
    "number": "number += 1",
    "fresh": "fresh = object()",
    "counts": "counts['n'] += 1",
    "nested": "nested['a'].append(1)",
    "large": "large.append(1)",
    "cache": "cache.hits += 1",
    "Cache": "Cache.known.add(object())",
}


@pytest.fixture
def shop(tmp_path, monkeypatch):
    (tmp_path / "joined_shop.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("joined_shop")
    del sys.modules["joined_shop"]


def run_all(*calls, **options):
    async def main(cluster):
        await asyncio.gather(*(cluster.start(*call, **options) for call in calls))

    run(main)


@pytest.mark.parametrize("name", CHANGES)
def test_variable_that_two_processes_change_fails_the_run(shop, name):
    with pytest.raises(RuntimeError, match=rf"^joined_shop\.{name} changed while one-1 and other-1"):
        run_all((shop.one, CHANGES[name]), (shop.other, CHANGES[name]))


def test_change_that_another_process_undoes_fails_the_run(shop):
    with pytest.raises(RuntimeError, match="number changed"):
        run_all((shop.one, "number += 1"), (shop.other, "number -= 1"))


def test_variable_that_outlives_a_restart_fails_the_run(shop):
    async def main(cluster):
        process = cluster.start(shop.one, "number = 1")
        await asyncio.sleep(0.5)
        process.restart()
        await process

    with pytest.raises(RuntimeError, match="number changed while the lives of one-1"):
        run(main)


def test_variables_that_one_process_each_changes_pass(shop):
    run_all((shop.blocking, "number += 1"), (shop.one, "counts['n'] += 1"), (shop.other, "time.sleep(0.2)"))


def test_variable_that_the_test_changes_passes(shop):
    async def main(cluster):
        for _ in range(2):
            process = cluster.start(shop.one, "number")
            await asyncio.sleep(0.5)
            shop.number += 1
            await process

    run(main)


def test_variable_that_the_test_passes_or_shares_may_change(shop):
    run_all(*[(shop.one, CHANGES["counts"], shop.counts)] * 2)
    run_all(*[(shop.one, CHANGES["number"])] * 2, share=["joined_shop"])
