"""Verifies copied keys before the cutover, for migrations into or out of an external backend."""

from __future__ import annotations

from comity.node.control.migration.log_source import KeyCopies
from comity.store.commands.migration import decode_give_reply
from comity.store.leaderless.registers import Registers, payload_of

CLOCK_SKEW_MS = 10_000
"""The allowance for clock skew: a key that expires within this time may already be gone on another node."""
MAX_ATTEMPTS = 5
"""The number of failed verifications of one key after which the worker reports an error."""


class CopyVerifier:
    """Compares the keys that one migration worker has copied with the target's values."""

    def __init__(self) -> None:
        self.verified_key_count = 0
        """The number of successful comparisons so far."""
        self._scratch_registers = Registers()
        self._mismatch_counts: dict[bytes, int] = {}

    def find_mismatches(self, keys: KeyCopies, replies: list[bytes], now_ms: int) -> KeyCopies:
        """Return the keys whose value at the target differs, given the target's replies to COMITY.GIVE."""
        at_target = {
            commands[0][1]: commands
            for commands in (decode_give_reply(each) for each in replies if each[:1] == b"$")
        }
        mismatches = []
        for key, commands in keys:
            other = at_target.get(key)
            if other == commands or (
                other is not None
                and self._canonical_value(other, now_ms) == self._canonical_value(commands, now_ms)
            ):
                self.verified_key_count += 1
                self._mismatch_counts.pop(key, None)
            else:
                mismatches.append((key, commands))
        return mismatches

    def _canonical_value(self, commands: list[list[bytes]], now_ms: int) -> bytes:
        """Return the value and expiry time that a key's copy commands produce, serialized so that two copies
        compare equal however the value was split into commands.
        """
        key, change = commands[0][1], self._scratch_registers.change
        value = change(payload_of(2, commands, key), None, 1)[0]
        return change(
            payload_of(2, [[b"DUMP", key], [b"PEXPIRETIME", key]], key), value, now_ms + CLOCK_SKEW_MS
        )[1]

    def record_mismatches(self, keys: list[bytes]) -> str:
        """Count a failed verification for each key. Return an error message if a key has now failed
        `MAX_ATTEMPTS` times, and otherwise "".
        """
        for key in keys:
            self._mismatch_counts[key] = self._mismatch_counts.get(key, 0) + 1
            if self._mismatch_counts[key] >= MAX_ATTEMPTS:
                return f"key {key[:64]!r} still differs at the destination after {MAX_ATTEMPTS} copies"
        return ""
