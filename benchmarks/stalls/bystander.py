"""The client that only reads a key of its own. It has its own process, so the load cannot delay its clock."""

import multiprocessing
import time
from collections.abc import Callable
from contextlib import closing
from multiprocessing.connection import Connection as Pipe

import hiredis

from benchmarks.cliffs.servers import Server, process_cpu_us

KEYSPACE = "bystander"
KEY = f"{KEYSPACE}:key"
PAUSE_S = 0.005
IDLE_S, IDLE_CPU_MS = 0.15, 4
"""A node is idle once it has used no more than this CPU time for each GET, for this long."""
MAX_LATER_WORK_S = 10


def watch(server: Server, pid: int, action: Callable[[], object]) -> tuple[float, list[str]]:
    """Call `action` beside the bystander. Return the longest hold in milliseconds, and its errors."""
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe()
    # Forking first keeps the bystander from holding the connections of `action` open.
    process = context.Process(target=_read_until_idle, args=(server, pid, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        ours.recv()
        action()
        ours.send("done")
        return ours.recv()
    except EOFError:
        raise ConnectionError("the bystander lost its connection") from None
    finally:
        process.kill()
        process.join()


def _read_until_idle(server: Server, pid: int, pipe: Pipe) -> None:
    hold_ms, errors = 0.0, set()
    with closing(server.connect()) as connection:
        connection("GET", KEY)
        last_s = busy_s = acting_s = time.monotonic()
        last_us = process_cpu_us(pid)
        pipe.send("ready")
        while last_s - busy_s < IDLE_S and last_s - acting_s < MAX_LATER_WORK_S:
            is_acting = not pipe.poll()
            time.sleep(PAUSE_S)
            try:
                connection("GET", KEY)
            except hiredis.ReplyError as error:
                errors.add(f"BYSTANDER: {error}"[:60])
            now_us, now_s = process_cpu_us(pid), time.monotonic()
            used_ms = (now_us - last_us) / 1000
            # With threads on several cores, such as those of compaction, CPU time can exceed the wait.
            hold_ms = max(hold_ms, min(used_ms, 1000 * (now_s - last_s)))
            last_us, last_s = now_us, now_s
            if is_acting:
                acting_s = now_s
            if is_acting or used_ms > IDLE_CPU_MS:
                busy_s = now_s
    pipe.send((hold_ms, sorted(errors)))
