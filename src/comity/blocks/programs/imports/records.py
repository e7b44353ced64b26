"""Gives pytest's `caplog` the records of the processes that have their own `logging`."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.modules import Tables

_PLAIN = (str, bytes, int, float, bool, type(None))


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return a record as plain data, which keeps no object of its process alive, and can leave a fork."""
    fields = vars(record) | {"msg": record.getMessage(), "args": None, "exc_info": None}
    if record.exc_info:
        fields["exc_text"] = logging.Formatter().formatException(record.exc_info)
    return {name: it if type(it) in _PLAIN else repr(it) for name, it in fields.items()}


def _capturing_handlers() -> list[logging.Handler]:
    """The test's other handlers may write anywhere, and would not see another process in production."""
    return [each for each in logging.getLogger().handlers if type(each).__name__ == "LogCaptureHandler"]


class Records:
    """Copies each record that a process's logger lets through."""

    def __init__(self, substitutes: Substitutes) -> None:
        self._substitutes = substitutes
        self.add: Callable[[dict[str, Any]], object] = self._capture
        """Takes the fields of a record. A forked child sends them to its parent instead."""

    def install(self, tables: Tables) -> None:
        """Adapt each copy of `logging`, if pytest captures records."""

        def copying(real: Callable[..., None]) -> Callable[..., None]:
            def call_handlers(logger: object, record: logging.LogRecord) -> None:
                with suppress(Exception):  # The process's own handlers report a wrong format.
                    self.add(_fields(record))
                real(logger, record)

            return call_handlers

        if _capturing_handlers():
            tables.adapt(self._substitutes, "logging", "Logger", "callHandlers", copying, also_shared=False)

    def _capture(self, fields: dict[str, Any]) -> None:
        with self._substitutes.suspended():  # A handler's lock must not change the schedule.
            record = logging.makeLogRecord(fields)
            for handler in _capturing_handlers():
                if record.levelno >= handler.level:
                    handler.handle(record)
