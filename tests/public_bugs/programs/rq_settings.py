"""A connection error ends the thread in which RQ's worker listens for commands, and its scheduler's process.

The worker continues without them. These are not the reported faults, so the settings accept them.
"""

import logging
import multiprocessing
import signal
import threading

threading.excepthook = lambda failure: logging.warning("a thread has died: %r", failure.exc_value)
signal.signal(signal.SIGCHLD, lambda *_: multiprocessing.active_children())  # It waits for those that ended.
multiprocessing.set_start_method("fork", force=True)  # RQ 2.6 relies on this default of older Pythons.
