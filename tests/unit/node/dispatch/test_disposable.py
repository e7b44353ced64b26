"""Every node command is either allowed or rejected in a disposable process, by a decision of its author."""

from comity.node.dispatch.disposable import PER_PROCESS, REJECTED, STATELESS, rejection
from comity.store.command_table import TABLE


def test_every_node_command_is_in_exactly_one_list():
    commands = [each for each in TABLE.values() if "connection" in each.flags]
    names = [entry.name.decode().lower() for each in commands for entry in each.subcommands or [each]]
    decided = sorted([*STATELESS, *PER_PROCESS, *REJECTED])
    assert decided == sorted(name for name in names if not name.endswith("|help"))


def test_command_in_no_list_is_rejected():
    assert b"not available with --backend" in rejection(TABLE[b"SET"])
