"""What differs for a process in a container. This module is imported before all slow ones."""

import os
import signal

CONTAINER_VARIABLE = "COMITY_CONTAINER"
"""The image of deploy/Dockerfile sets it."""


def is_in_container() -> bool:
    """Return whether this process runs in comity's image, which `comity deploy` does not manage."""
    return os.environ.get(CONTAINER_VARIABLE) == "true"


def obey_sigterm() -> None:
    """Let SIGTERM end process 1 at once, as it ends any other, until a command sets its own handler.

    The kernel drops a signal for which the first process of a container has no handler.
    """
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def hold_sigterm() -> None:
    """Before an `exec`, make process 1 keep a SIGTERM until the new program calls `obey_sigterm`."""
    if os.getpid() == 1:
        obey_sigterm()  # The mask does not cover other threads.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
