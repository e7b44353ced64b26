"""The producer's loop and the job of the `steady_*` programs.

The IDs of the acknowledged jobs go to the file LIBRARY.sent, and those of the runs to LIBRARY.ran. While the
file LIBRARY.pause exists, the producer sends nothing, and confirms that with the file NAME.paused.

The producer waits PAUSE_S seconds after each job. Jobs take the numbers of seconds in JOB_S by turns. With
BACKLOG set, up to that many jobs wait, and the producer outlives errors, which it records in LIBRARY.refused.
The file NAME.unlimited lifts that limit.
If REDIS_URL is `sentinel`, the programs load the manual's settings from the working directory.
"""

import itertools
import os
import time
import traceback
from pathlib import Path

NAME = os.environ["NAME"]
URL = os.environ["REDIS_URL"]
BACKLOG = int(os.environ["BACKLOG"])
DURATIONS_S = [float(each) for each in os.environ["JOB_S"].split()]
PAUSE_S = float(os.environ["PAUSE_S"])
FOLLOWS_MANUAL = os.environ["SETTINGS"] == "manual"
USES_SENTINEL = URL == "sentinel"


def recorded(name):
    return Path(name).read_text().split()


def record(name, job):
    with Path(name).open("a") as file:
        file.write(f"{job}\n")


def run_job(library, job):
    time.sleep(DURATIONS_S[int(job.rpartition("-")[2]) % len(DURATIONS_S)])
    record(f"{library}.ran", job)
    return job


def send_jobs(library, send):
    numbers = itertools.count()
    while True:
        while Path(f"{library}.pause").exists():
            Path(f"{NAME}.paused").touch()
            time.sleep(0.1)
        waiting = len(recorded(f"{library}.sent")) - len(recorded(f"{library}.ran"))
        if waiting > max(1, BACKLOG) and not Path(f"{NAME}.unlimited").exists():
            time.sleep(0.05)
            continue
        try:
            send(job := f"{os.getpid()}-{next(numbers)}")
        except Exception:
            if not BACKLOG:
                raise
            traceback.print_exc(limit=0, chain=False)
            record(f"{library}.refused", job)
            time.sleep(max(0.3, PAUSE_S))
        else:
            record(f"{library}.sent", job)
            time.sleep(PAUSE_S)
