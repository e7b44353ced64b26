"""Real Celery, BullMQ and Django on a secure cluster. See `python -m benchmarks.applications --help`."""
