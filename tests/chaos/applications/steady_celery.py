"""A steady flow of Celery jobs. `steady_flow.py` describes the files and settings."""

from celery import Celery
from steady_flow import BACKLOG, FOLLOWS_MANUAL, URL, USES_SENTINEL, run_job, send_jobs

if USES_SENTINEL:
    app = Celery("steady_celery", config_source="celeryconfig")
else:
    app = Celery("steady_celery", broker=URL, backend=URL)
    if FOLLOWS_MANUAL:
        app.conf.result_backend_always_retry = True
task = app.task(run_job)


def send(job):
    result = task.apply_async(("celery", job), task_id=job)
    if not BACKLOG:
        assert result.get() == job


def produce(library):
    send_jobs(library, send)
