"""A steady flow of Celery jobs. `steady_flow.py` describes the files and settings."""

from celery import Celery
from steady_flow import BACKLOG, SENTINELS, URL, run_job, send_jobs

app = Celery("steady_celery", broker=URL, backend=URL)
if SENTINELS:
    options = {"master_name": "mymaster"}
    app.conf.update(broker_transport_options=options, result_backend_transport_options=options)
task = app.task(run_job)


def send(job):
    result = task.delay("celery", job)
    if not BACKLOG:
        assert result.get() == job


def produce(library):
    send_jobs(library, send)
