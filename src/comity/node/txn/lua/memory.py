"""`maxmemory` for scripts, by the rules of Redis.

A script that declares flags is rejected before it starts, unless one of them is `allow-oom` or `no-writes`.
Any other script is checked at its first write, because stopping it later would leave it half done.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from comity.store.command import Command
from comity.store.command_table import keys_of
from comity.store.scripts.lua import Program
from comity.store.scripts.overlay import Overlay


def declares_growth(program: Program) -> bool:
    """Return whether a script's flags say that it may add data, and that it must not run at `maxmemory`."""
    return program.declares_flags and "allow-oom" not in program.flags and "no-writes" not in program.flags


@dataclass(eq=False)
class OomCheck:
    """The memory check of one run of a script."""

    overlay: Overlay
    oom_error: Callable[[Sequence[bytes]], bytes | None]
    """Returns the error reply if the group of one of these keys is at `maxmemory`."""
    is_read_only: bool
    has_passed: bool = False
    """Whether the script can no longer be stopped."""

    def start_rejection(self, program: Program, keys: Sequence[bytes]) -> bytes | None:
        """Return the error reply if the script must not start."""
        if declares_growth(program):
            return self._check(keys)
        self.has_passed = "allow-oom" in program.flags
        return None

    def write_rejection(self, command: Command, args: list[bytes]) -> bytes | None:
        """Return the error reply if the script must not execute a write command."""
        if not self.has_passed and command.may_add(args):
            return self._check(keys_of(command, args))
        self.has_passed |= not self.is_read_only
        return None

    def _check(self, keys: Sequence[bytes]) -> bytes | None:
        error = self.oom_error(keys)
        if error is None and not self.is_read_only:
            self.has_passed = self.overlay.needs_memory = True
        return error
