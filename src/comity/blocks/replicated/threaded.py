"""Runs a copy on a thread, against an embedded store or a client of a cluster."""

from __future__ import annotations

import os
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import redis

from comity.blocks.replicated.calls import Call
from comity.blocks.replicated.copy import Copy
from comity.blocks.replicated.stream import Pause
from comity.client.errors import NotDoneError, reply_code
from comity.formats.calls import Argument, Command, CommandError, IndeterminateError, argument_bytes, error_of

if TYPE_CHECKING:
    from comity.client import Client
    from comity.server.embedded import Embedded

CLOSE_WAIT_S = 1.0
"""How long `stop` waits for a command in progress. The thread ends by itself after a slower one."""


class ThreadDriver:
    """Executes the steps of a copy on a thread of its own. Thread-safe."""

    def __init__(self, copy: Copy, link: EmbeddedLink | ClientLink) -> None:
        self.copy = copy
        self._link = link
        self._wake = threading.Event()
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name="comity-replicated", daemon=True)
        self._thread.start()

    def new_future(self) -> Future[Any]:
        """Return the future for a call."""
        if os.getpid() != self._pid:
            raise RuntimeError("this copy runs in the parent process; create one after the fork")
        return Future()

    def wake(self) -> None:
        """End an idle pause."""
        if not self._wake.is_set():
            self._wake.set()

    def wait(self, call: Call) -> Any:
        """Return the result of a call, and wait for it until its deadline."""
        if threading.current_thread() is self._thread:
            call.abandon("a method or callback of a replicated object cannot wait for it", RuntimeError)
        try:
            call.future.exception(call.deadline_s - self.copy.clock())
        except TimeoutError:
            self.copy.time_out(call)
        except BaseException:
            call.abandon("the caller was interrupted")
            raise
        return call.future.result()

    def stop(self) -> None:
        """Stop the copy."""
        self.copy.close()
        self._wake.set()
        if threading.current_thread() is not self._thread and os.getpid() == self._pid:
            self._thread.join(CLOSE_WAIT_S)

    def _run(self) -> None:
        steps = self.copy.run()
        with suppress(StopIteration):
            step = next(steps)
            while True:
                try:
                    reply = self._carry_out(step)
                except Exception as error:  # noqa: BLE001  # The copy handles it.
                    step = steps.throw(error)
                else:
                    step = steps.send(reply)
        self._link.close()

    def _carry_out(self, step: Command | Pause) -> Any:
        if not isinstance(step, Pause):
            return self._link.execute(*step)
        self._wake.clear()
        if self.copy.stopped is None and not (step.is_idle and self.copy.inbox):
            self._wake.wait(step.seconds)
        return None


class EmbeddedLink:
    """Executes commands in a session of its own, so that it never waits behind the user's commands."""

    def __init__(self, store: Embedded) -> None:
        self._store = store
        self._session = store.session()

    def execute(self, *command: Argument) -> Any:
        """Execute a command. Raises `CommandError`."""
        try:
            return self._session.execute(*command)
        except ConnectionResetError as error:
            self._session = self._store.session()
            raise CommandError(f"TRYAGAIN {error}") from error

    def close(self) -> None:
        """Close the session."""
        self._session.close()


class ClientLink:
    """Executes commands through a client, with the replies and errors of an embedded store."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def execute(self, *command: Argument) -> Any:
        """Execute a command. Raises `CommandError`."""
        try:
            # redis-py converts no reply to a command whose name is bytes.
            return self._client.execute_command(argument_bytes(command[0]), *command[1:], NEVER_DECODE=True)
        except NotDoneError as error:
            raise CommandError(f"TRYAGAIN {error}") from error
        except (redis.RedisError, OSError) as error:
            if (code := reply_code(error)) is None:
                raise IndeterminateError(f"INDETERMINATE {error}") from error
            raise error_of(f"{code} {str(error).removeprefix(f'{code} ')}") from error

    def close(self) -> None:
        """Do nothing, because the client belongs to the user."""
