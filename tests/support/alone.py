"""Runs a test in a process without other threads."""

import functools
import multiprocessing


def alone(test):
    """Run `test` in a fork, because `tracemalloc` also counts what other threads allocate."""

    @functools.wraps(test)
    def run_in_fork(**arguments):
        fork = multiprocessing.get_context("fork").Process(target=test, kwargs=arguments)
        fork.start()
        fork.join()
        assert fork.exitcode == 0, "the captured output has the traceback"

    return run_in_fork
