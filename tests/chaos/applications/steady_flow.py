"""The producer's loop and the job of the `steady_*` programs.

The IDs of the acknowledged jobs go to the file LIBRARY.sent, and those of the runs to LIBRARY.ran. While the
file LIBRARY.pause exists, the producer sends nothing, and confirms that with the file NAME.paused.

A job takes JOB_S seconds. With BACKLOG set, up to that many jobs wait, and the producer outlives errors.
The file NAME.unlimited lifts that limit.
REDIS_URL may list sentinels as Celery does: `sentinel://host:port;sentinel://host:port`.
"""

import os
import re
import time
import traceback
from pathlib import Path
from uuid import uuid4

NAME = os.environ["NAME"]
URL = os.environ["REDIS_URL"]
BACKLOG = int(os.environ["BACKLOG"])
JOB_S = float(os.environ["JOB_S"])
PAUSE_S = 0.05 if BACKLOG else 0.3
SENTINELS = [(host, int(port)) for host, port in re.findall(r"sentinel://([^:]+):(\d+)", URL)]


def recorded(name):
    return Path(name).read_text().split()


def record(name, job):
    with Path(name).open("a") as file:
        file.write(f"{job}\n")


def run_job(library, job):
    time.sleep(JOB_S)
    record(f"{library}.ran", job)
    return job


def send_jobs(library, send):
    while True:
        while Path(f"{library}.pause").exists():
            Path(f"{NAME}.paused").touch()
            time.sleep(0.1)
        waiting = len(recorded(f"{library}.sent")) - len(recorded(f"{library}.ran"))
        if waiting > max(1, BACKLOG) and not Path(f"{NAME}.unlimited").exists():
            time.sleep(0.05)
            continue
        try:
            send(job := uuid4().hex)
        except Exception:
            if not BACKLOG:
                raise
            traceback.print_exc(limit=0, chain=False)
            time.sleep(0.3)
        else:
            record(f"{library}.sent", job)
            time.sleep(PAUSE_S)
