"""The main loop of a Python client: reads numbers of operations, and prints a line when each is done."""

import itertools
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

THREADS = 4 * int(os.environ.get("CLIENT_FACTOR", "1"))


def serve_rounds(operation: Callable[[int], None]) -> None:
    """Call `operation` with rising numbers, in several threads. An exception ends the program."""
    numbers = itertools.count()
    with ThreadPoolExecutor(THREADS) as threads:
        for line in sys.stdin:
            print(len([*threads.map(operation, itertools.islice(numbers, int(line)))]), flush=True)
