"""Restores what Celery 5.2 needs of an older standard library. These releases of RedBeat need that Celery."""

import logging
import threading
from importlib.metadata import EntryPoints

EntryPoints.get = lambda self, group, default: self.select(group=group) or default
_lock = threading.RLock()
vars(logging).update(_acquireLock=_lock.acquire, _releaseLock=_lock.release)
