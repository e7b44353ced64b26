"""Stored functions follow every run, and nothing stays replaced after one."""

import _thread
import asyncio
import datetime
import gc
import random
import signal
import sys
import threading
import time
import uuid
import warnings
from contextlib import nullcontext
from types import BuiltinFunctionType, FunctionType
from uuid import uuid1

import pytest

from comity.blocks import SimulatedCluster


class Stamp(datetime.datetime):
    pass


def clocks():
    return [datetime.datetime.now, datetime.datetime.today, datetime.date.today, Stamp.now]


STORED_AT_IMPORT = clocks()


def run(main, seed=1):
    cluster = SimulatedCluster(1, seed=seed)
    return cluster.run_async(main(cluster), timeout_s=5)


def test_stored_clocks_are_virtual_in_every_run_and_real_between():
    stored = list(STORED_AT_IMPORT)

    async def main(_):
        stored.extend(clocks())
        assert type(stored[3](datetime.UTC)) is Stamp
        return {each().year for each in stored}

    for _ in range(3):
        assert run(main) == {2023}
        assert {each().year for each in stored} == {time.localtime().tm_year}


@pytest.mark.parametrize("create", [uuid1, *(vars(uuid)[n] for n in ("uuid6", "uuid7") if n in vars(uuid))])
def test_uuids_of_the_time_follow_the_seed(create):
    async def main(_):
        return [create() for _ in range(50)]

    first = run(main)
    create()
    assert first == run(main) != run(main, seed=2)
    assert sorted(set(first), key=lambda each: (each.time, each)) == first


def test_uuid1_holds_the_virtual_time_and_its_arguments():
    async def main(_):
        made = uuid1(7, clock_seq=9)
        assert (made.version, made.node, made.clock_seq) == (1, 7, 9)
        assert made.time / 1e7 - 12_219_292_800 == pytest.approx(time.time(), abs=0.001)

    run(main)


def _identity(value):
    """Return what changes if a function is replaced, by name or in place."""
    if isinstance(value, FunctionType):
        return value, id(value.__code__)
    return (id(value), id(value.__self__)) if isinstance(value, BuiltinFunctionType) else id(value)


def _snapshot():
    """Return every function of the loaded modules and their classes, and the interpreter's settings."""
    found, seen_classes = {}, set()
    for module_name, module in list(sys.modules.items()):
        members = dict(getattr(module, "__dict__", {}))
        classes = {}
        for name, each in members.items():
            if issubclass(type(each), type) and id(each) not in seen_classes:  # Many modules import a class.
                seen_classes.add(id(each))
                classes[name] = dict(vars(each))
        for owner, attributes in {"": members, **classes}.items():
            for name, value in attributes.items():
                if callable(value) or type(value) in (classmethod, staticmethod, property):
                    found[module_name, owner, name] = _identity(value)
    return found | {
        "stored": [_identity(each) for each in STORED_AT_IMPORT],
        "handlers": [signal.getsignal(number) for number in signal.valid_signals()],
        "mask": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "interval": signal.getitimer(signal.ITIMER_REAL)[1],
        "hooks": (sys.get_asyncgen_hooks(), sys.gettrace(), sys.getprofile()),
        "collector": (gc.isenabled(), gc.get_freeze_count()),
        "others": (random.getstate(), list(warnings.filters), threading.enumerate()),
    }


def _raise(error):
    raise error


ENDINGS = {
    "return": lambda: None,
    "failure": lambda: _raise(AssertionError()),
    "interrupt": lambda: _raise(KeyboardInterrupt()),
    "ctrl-c on a thread": lambda: threading.Thread(target=_thread.interrupt_main).start(),
    "exit": sys.exit,
    "timeout": lambda: None,
}


@pytest.fixture
def ctrl_c_raises():
    """A background job ignores SIGINT, and an earlier test may have left a command's handler."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("ctrl_c_raises")
@pytest.mark.parametrize("ending", ENDINGS)
def test_nothing_stays_replaced_after_a_run(ending):
    during = {}

    async def service():
        signal.signal(signal.SIGUSR1, print)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
        signal.setitimer(signal.ITIMER_REAL, 1000, 1000)
        await asyncio.to_thread(time.sleep, 100)

    async def main(cluster):
        cluster.start(service)
        await asyncio.sleep(1)
        during.update(time=_identity(time.time), uuid1=_identity(uuid.uuid1))
        asyncio.get_running_loop().call_soon(ENDINGS[ending])
        await asyncio.sleep(100 if ending == "timeout" else 1)

    run(lambda _: asyncio.to_thread(int))  # It may import modules.
    before = _snapshot()
    errors = (AssertionError, KeyboardInterrupt, SystemExit, TimeoutError)
    with nullcontext() if ending == "return" else pytest.raises(errors):
        run(main)
    after = _snapshot()
    assert during["time"] != before["time", "", "time"]
    assert during["uuid1"] != before["uuid", "", "uuid1"]
    assert [key for key in before | after if before.get(key) != after.get(key)] == []
