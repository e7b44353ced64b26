"""A Celery application whose broker and result backend are at REDIS_URL.

As a program, it waits for the worker that its argument names, and then sends jobs and checks each result.
"""

import os
import sys

from celery import Celery

from benchmarks.applications.rounds import serve_rounds

URL = os.environ["REDIS_URL"]
if URL.startswith("rediss:"):
    URL += "?ssl_cert_reqs=required"
TIMEOUT_S = 60

app = Celery("jobs", broker=URL, backend=URL)


@app.task(name="negate")
def negate(number: int) -> int:
    """Do the least work whose result can be checked."""
    return -number


def run_job(number: int) -> None:
    """Send a job, and wait for its result."""
    job = negate.delay(number)
    result = job.get(TIMEOUT_S)
    # Unsubscribe now. The garbage collector could do it in another thread, while the connection is in use.
    job.backend.remove_pending_result(job)
    job.backend = None
    if result != -number:
        raise AssertionError(f"job {number} returned {result}")


if __name__ == "__main__":
    if not any(app.control.ping([sys.argv[1]]) for _ in range(TIMEOUT_S)):
        sys.exit("the worker did not start")
    serve_rounds(run_job)
