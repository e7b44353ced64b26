"""Verifies copied keys before the cutover, for migrations into or out of an external backend."""

from comity.formats.versions import SUPPORTED
from comity.node.control.migration.differences import TargetCopies, content_of
from comity.node.control.migration.log_source import KeyCopies
from comity.store.commands.migration import decode_give_reply
from comity.store.engines.layout import ABSENT
from comity.store.execution import execute_guarded
from comity.store.leaderless.registers import RegisterContext
from comity.store.limits import ENCODING_LIMITS, ReplicatedLimits

CLOCK_SKEW_MS = 10_000
"""The allowance for clock skew: a key that expires within this time may already be gone on another node."""
MAX_ATTEMPTS = 5
"""The number of failed verifications of one key after which the worker reports an error."""


class CopyVerifier:
    """Compares the keys that one migration worker has copied with the target's values."""

    def __init__(self) -> None:
        self.verified_key_count = 0
        """The number of successful comparisons so far."""
        self._mismatch_counts: dict[bytes, int] = {}

    def find_mismatches(
        self, keys: KeyCopies, replies: list[bytes], now_ms: int, known: TargetCopies | None = None
    ) -> KeyCopies:
        """Return the keys whose value at the target differs, given the target's replies to COMITY.GIVE.
        The target's other values are added to `known`.
        """
        at_target = {
            commands[0][1]: commands
            for commands in (decode_give_reply(each) for each in replies if each[:1] == b"$")
        }
        mismatches = []
        for key, commands in keys:
            other = at_target.get(key)
            if other is not None and _are_equal(commands, other, now_ms + CLOCK_SKEW_MS):
                self.verified_key_count += 1
                self._mismatch_counts.pop(key, None)
                if known is not None:
                    known.remember(key, other)
            else:
                mismatches.append((key, commands))
        return mismatches

    def record_mismatches(self, keys: list[bytes]) -> str:
        """Count a failed verification for each key. Return an error message if a key has now failed
        `MAX_ATTEMPTS` times, and otherwise "".
        """
        for key in keys:
            self._mismatch_counts[key] = self._mismatch_counts.get(key, 0) + 1
            if self._mismatch_counts[key] >= MAX_ATTEMPTS:
                return f"key {key[:64]!r} still differs at the destination after {MAX_ATTEMPTS} copies"
        return ""


def _are_equal(first: list[list[bytes]], second: list[list[bytes]], at_ms: int) -> bool:
    """Return whether two lists of commands give a key the same value and expiry time, as of `at_ms`."""
    if first == second or ((content := content_of(first)) is not None and content == content_of(second)):
        return True
    # Modes differ in how they represent a value, and in how soon they drop what has expired.
    dump = _dump_of(first, at_ms)
    return dump is not None and dump == _dump_of(second, at_ms)


def _dump_of(commands: list[list[bytes]], at_ms: int) -> list[bytes] | None:
    """Execute a key's copy commands, and return its DUMP and expiry time. Return None if anything fails."""
    context, key = RegisterContext(ENCODING_LIMITS, ReplicatedLimits()), commands[0][1]
    context.format, context.dirty = SUPPORTED.newest, {key: ABSENT}
    reads, replies = [[b"DUMP", key], [b"PEXPIRETIME", key]], []
    for now_ms, some in ((1, commands), (at_ms, reads)):
        context.now_ms = now_ms
        for args in some:
            context.reset_work_counters()
            replies.append(execute_guarded(context, args))
    return None if any(reply[:1] == b"-" for reply in replies) else replies[-len(reads) :]
