"""Programs that each use one thing that a parent and its children share."""

import asyncio
import atexit
import ctypes
import multiprocessing
import os
import random
import signal
import socket
import sqlite3
import sys
import threading
import time
from contextlib import closing

import redis

FORK = multiprocessing.get_context("fork")


def spawn(work, *args):
    if pid := os.fork():
        return pid
    work(*args)
    os._exit(0)


def code_of(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def statuses():
    handled = []
    signal.signal(signal.SIGCHLD, lambda *_: handled.append(1))
    codes = [code_of(spawn(os._exit, 3)), code_of(spawn(sys.exit, 4)), code_of(spawn(sys.exit))]
    for number in signal.SIGTERM, signal.SIGKILL:
        pid = spawn(time.sleep, 100)
        assert os.waitpid(pid, os.WNOHANG) == (0, 0)
        os.kill(pid, number)
        codes.append(code_of(pid))
    codes.append(code_of(spawn(lambda: (signal.alarm(1), time.sleep(100)))))
    time.sleep(1)
    return codes, len(handled)


def queue_and_lock():
    queue, lock, start = FORK.Queue(), FORK.Lock(), time.monotonic()

    def work():
        with lock:
            time.sleep(10)
        queue.put((random.random(), os.urandom(4), bytes(200_000)))  # More than a pipe holds.

    workers = [FORK.Process(target=work) for _ in range(2)]
    for each in workers:
        each.start()
    drawn = [queue.get()[:2] for _ in workers]
    for each in workers:
        each.join()
    return drawn, time.monotonic() - start


def count(generations):
    """The last generation counts in the store, from a task."""

    async def increment():
        _, writer = await asyncio.open_connection("node1", 6379)
        while True:
            writer.write(b"INCR count\r\n")
            await asyncio.sleep(1)

    if generations:
        code_of(spawn(count, generations - 1))
    else:
        asyncio.run(increment())


def commit_and_send(path):
    def work():
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            database.execute("CREATE TABLE IF NOT EXISTS rows (n)")
            while True:
                database.execute("INSERT INTO rows VALUES (1)")
                redis.Redis("node1").incr("count")
                time.sleep(0.1)

    code_of(spawn(work))


def insert(path, value, hold_s):
    with closing(sqlite3.connect(path, timeout=60)) as database, database:
        database.execute("INSERT INTO rows VALUES (?)", [value])
        time.sleep(hold_s)


def insert_in_child(path, value, hold_s):
    assert code_of(spawn(insert, path, value, hold_s)) == 0


def greet_later():
    def work():
        time.sleep(2)
        socket.create_connection(("late", 80)).close()

    return code_of(spawn(work))


def accept_one():
    with socket.create_server(("", 80)) as server:
        server.accept()[0].close()


def call_in_child(work):
    code_of(spawn(work))


def fail_in_child():
    code_of(spawn(int, "x"))


def fail_unseen():
    FORK.Process(target=int, args=["x"]).start()
    time.sleep(100)


def _assert_wrongly():
    raise AssertionError("a check has failed")


def assert_in_joined_child():
    (child := FORK.Process(target=_assert_wrongly)).start()
    child.join()


def assert_at_exit():
    atexit.register(_assert_wrongly)


def leave_a_thread():
    value = FORK.Value("i")
    (child := FORK.Process(target=lambda: threading.Timer(5, setattr, [value, "value", 1]).start())).start()
    child.join()
    return value.value


def echo():
    near, far = FORK.Pipe()
    (child := FORK.Process(target=lambda: far.send(far.recv() * 2))).start()
    near.send(bytes(300_000))
    size = len(near.recv())
    child.join()
    return size


def fail_in_thread_of_child():
    code_of(spawn(lambda: (threading.Thread(target=int, args=["x"]).start(), time.sleep(1))))


def crash_in_child():
    code_of(spawn(lambda: ctypes.CDLL(None).kill(int(os.readlink("/proc/self")), signal.SIGKILL)))


def block_in_child():
    async def block():
        ctypes.CDLL(None).pause()

    code_of(spawn(lambda: asyncio.run(block())))


def become_daemon():
    spawn(time.sleep, 100)


async def fork_in_coroutine():
    os.fork()


def fail_in_joined_child(is_read):
    (child := FORK.Process(target=lambda: int("x"))).start()
    child.join()
    return is_read and child.exitcode


def fail_in_pool(is_read):
    with FORK.Pool(1) as pool:
        result = pool.apply_async(int, ["x"])
        result.wait()
        return is_read and not result.successful()


def start_by(method):
    multiprocessing.get_context(method).Process(target=int).start()


def use_default_lock():
    with multiprocessing.Lock():
        return True
