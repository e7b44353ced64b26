"""The producer's loop and the job of the `steady_*` programs.

The IDs of the acknowledged jobs go to the file LIBRARY.sent, and those of the runs to LIBRARY.ran. A file
named `stop` ends the producer. With BACKLOG set, that many slow jobs wait, and the producer outlives errors.
"""

import os
import time
import traceback
from pathlib import Path
from uuid import uuid4

URL = os.environ["REDIS_URL"]
BACKLOG = int(os.environ["BACKLOG"])
JOB_S, PAUSE_S = (0.1, 0.05) if BACKLOG else (0, 0.3)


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
    while not Path("stop").exists():
        if len(recorded(f"{library}.sent")) - len(recorded(f"{library}.ran")) > max(1, BACKLOG):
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
