"""A seed gives the same run in a new process, under any hash seed, and as the first or a later test."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.program_traces import traces

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/library/testing-asyncio-programs.md").read_text()
OWN_CLIENT = """
import time
from contextlib import suppress
import redis
from comity import Client
from comity.blocks import Election, Lock
from comity.client.leases import NotHeldError

def work(url):
    with Client.from_url(url) as store, Election(store, "election"):
        while True:
            with suppress(redis.RedisError, NotHeldError), Lock(store, "lock", lease_s=1):
                store.pipeline().incr("n").get("n").execute()
            time.sleep(0.2)

async def test_works(cluster):
    for node in 1, 2:
        cluster.start(work, cluster.url(node))
    await cluster.inject_faults(2)
"""
STANDARD_LIBRARY = """
import os, tempfile, threading, uuid
from concurrent.futures import ThreadPoolExecutor, wait

def work():
    with tempfile.TemporaryDirectory(), ThreadPoolExecutor(4) as pool:
        done, _ = wait([pool.submit(lambda: threading.current_thread().name) for _ in range(8)])
    return [each.result() for each in done], threading.Thread(target=work).name, uuid.getnode(), os.urandom(8)

async def test_works(cluster):
    return await cluster.start(work)
"""


def guide_programs():
    """A block that is no program by itself replaces a nested function of the program before it."""
    programs = []
    for block in re.findall(r"^```py(?:thon)?\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE):
        if block.startswith("@"):  # An excerpt of examples/outbox, which test_guide.py repeats.
            continue
        if "def test_" in block or "run_async(" in block:
            programs.append(block)
        else:
            (old,) = re.findall(re.escape(block.splitlines()[0]) + r"\n(?: {8}.*\n)+", programs[-1])
            programs.append(programs[-1].replace(old, block))
    return programs


PROGRAMS = {f"guide-{at}": each for at, each in enumerate(guide_programs())}
PROGRAMS |= {"own-client": OWN_CLIENT, "standard-library": STANDARD_LIBRARY}


def as_first_in_new_process(source, seed, hash_seed):
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.program_traces", str(seed)],
        input=source,
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        cwd=ROOT,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=120,
    )
    return json.loads(done.stdout.splitlines()[-1])


def as_later_test(source, seed):
    traces(source, seed + 1000)
    return traces(source, seed)


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize(
    "seeds", [pytest.param([1], id="few"), pytest.param(range(2, 7), id="many", marks=pytest.mark.soak)]
)
def test_seed_gives_the_same_run(name, seeds):
    for seed in seeds:
        first = as_first_in_new_process(PROGRAMS[name], seed, hash_seed=seed)
        assert first
        assert as_later_test(PROGRAMS[name], seed) == first, f"seed {seed}"


def test_trace_shows_a_difference_that_the_result_hides():
    source = """
import itertools, redis
runs = itertools.count()

def write(url):
    redis.Redis.from_url(url).set("key", next(runs))

async def test_writes(cluster):
    await cluster.start(write, cluster.url())
"""
    ((first_hash, *first),), ((second_hash, *second),) = traces(source, 1), traces(source, 1)
    assert first_hash != second_hash
    assert first == second


def under_pytest(folder, option, hash_seed):
    """Return the traces of the tests in a folder."""
    file = folder / f"{hash_seed}.jsonl"
    paths = os.pathsep.join(
        map(os.path.abspath, [ROOT, *os.environ.get("PYTHONPATH", ".").split(os.pathsep)])
    )
    plugins = "--disable-plugin-autoload", "-p", "comity.pytest_plugin", "-p", "tests.support.seed_traces"
    subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, option],
        env=os.environ | {"PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": paths, "SEED_TRACES": str(file)},
        cwd=folder,
        check=True,
        timeout=600,
    )
    return sorted(map(json.loads, file.read_text().splitlines()))


@pytest.mark.soak
@pytest.mark.parametrize(
    "name", [*(name for name in PROGRAMS if "comity_simulation" in PROGRAMS[name]), "outbox"]
)
def test_seed_under_pytest_is_the_same_alone_and_after_others(name, tmp_path):
    if name == "outbox":
        shutil.copytree(ROOT / "examples/outbox", tmp_path, dirs_exist_ok=True)
    else:
        (tmp_path / "test_it.py").write_text(PROGRAMS[name])
    together = under_pytest(tmp_path, "--comity-seeds=4", hash_seed=1)
    for seed in 2, 3, 4:
        alone = under_pytest(tmp_path, f"--comity-seed={seed}", hash_seed=seed)
        assert alone == [each for each in together if each[1] == seed] != []
