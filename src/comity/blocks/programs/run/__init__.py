"""One call of `run_async`, with its processes and injected faults."""
