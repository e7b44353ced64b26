"""Whether a target holds what it was brought: keys that go into another engine, or come out of one, are
compared before the switch."""

from __future__ import annotations

from comity.node.control.migration.log_source import Leaving
from comity.store.commands.migration import decode_give_reply
from comity.store.registers import Registers, payload_of

SKEW_MS = 10_000
"""What expires within so long may be gone by the clock of another node."""
TRIES = 5


class CopyVerifier:
    """Of one driver."""

    def __init__(self) -> None:
        self.compared = 0
        self._scratch = Registers()
        self._missed: dict[bytes, int] = {}

    def differing(self, keys: Leaving, replies: list[bytes], now_ms: int) -> Leaving:
        """Those that a target does not have so, by its replies to COMITY.GIVE."""
        there = {
            commands[0][1]: commands
            for commands in (decode_give_reply(each) for each in replies if each[:1] == b"$")
        }
        found = []
        for key, commands in keys:
            other = there.get(key)
            if other == commands or (
                other is not None and self._content(other, now_ms) == self._content(commands, now_ms)
            ):
                self.compared += 1
                self._missed.pop(key, None)
            else:
                found.append((key, commands))
        return found

    def _content(self, commands: list[list[bytes]], now_ms: int) -> bytes:
        """What they make, however it is divided into parts."""
        key, change = commands[0][1], self._scratch.change
        value = change(payload_of(2, commands, key), None, 1)[0]
        return change(payload_of(2, [[b"DUMP", key], [b"PEXPIRETIME", key]], key), value, now_ms + SKEW_MS)[1]

    def objection(self, keys: list[bytes]) -> str:
        """These were just brought and are not there: what is wrong, where that has happened too often."""
        for key in keys:
            self._missed[key] = self._missed.get(key, 0) + 1
            if self._missed[key] >= TRIES:
                return f"key {key[:64]!r} still differs at the destination after {TRIES} copies"
        return ""
