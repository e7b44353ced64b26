"""Executes reads for a limited time, so that costly ones hold up neither other clients nor heartbeats."""

from comity.node.clients import pacing
from comity.node.clients.manager import READ_BYTES_PER_TURN, ClientManager
from comity.store.machine.state_machine import ReadStop, StateMachine

FIRST_STEP_COMMANDS = 32
"""The most fast reads that run before the time is first checked. Others check it one by one."""
MAX_STEP_COMMANDS = 256
SLICES_PER_TURN = 5
"""Reads that take this many slices of time use up a turn's `READ_BYTES_PER_TURN`."""


def read_slice(
    machine: StateMachine,
    clients: ClientManager,
    commands: list[list[bytes]],
    protocol: int,
    max_bytes: int,
    slices: int = 1,
) -> tuple[list[bytes], ReadStop | None]:
    """Like `StateMachine.try_read`, but also stop after about `slices` of `pacing.SLICE_NS`.

    Add the time and the scan work to `clients.read_bytes`. The caller adds the size of the replies.
    """
    read_clock_ns = clients.context.timeout_extension.read_clock_ns
    started_ns, max_ns = read_clock_ns(), slices * pacing.SLICE_NS
    machine.read_deadline = read_clock_ns, started_ns + max_ns
    end = min(FIRST_STEP_COMMANDS, clients.pacing.reads_per_slice)
    step, stop = machine.try_read(commands[:end], protocol, None, max_bytes)
    replies = step
    while True:
        took_ns = read_clock_ns() - started_ns
        clients.read_bytes += (visited_bytes := machine.visited_bytes)
        if not len(replies) == end < len(commands) or took_ns >= max_ns:
            break
        max_bytes -= visited_bytes + sum(map(len, step))
        if max_bytes <= 0:
            break
        end += min(MAX_STEP_COMMANDS, end * (max_ns - took_ns) // (took_ns + 1) + 1)
        step, stop = machine.try_read(commands[len(replies) : end], protocol, None, max_bytes)
        replies += step
    machine.read_deadline = None
    clients.read_bytes += READ_BYTES_PER_TURN * took_ns // (SLICES_PER_TURN * pacing.SLICE_NS)
    clients.pacing.reads_per_slice = len(replies) * pacing.SLICE_NS // (took_ns + 1) + 1
    return replies, stop
