"""Copy the declarations of the node commands to the file from which the store's command table reads them.

    python -m tools.node_commands

Clients see the order of the table in COMMAND and HELP, so entries keep their places in the file, and new
ones come last, though before HELP.
"""

import dataclasses
import json
from collections.abc import Iterable
from pathlib import Path

from comity.node.dispatch.local import NodeCommand
from comity.node.host import Host
from comity.node.runtime.config import HostConfig
from comity.node.storage.wal import WriteAheadLog
from comity.protocols import load
from comity.replica import Member
from comity.store.commands import node_commands
from comity.store.engines.memory import MemoryEngine

FILE = Path(node_commands.__file__).with_suffix(".json")


def declarations() -> list[NodeCommand]:
    """Return the commands and subcommands that a node declares."""
    config = HostConfig(node=1, members=(Member(1, ""),))
    host = Host(config, WriteAheadLog.recover([]), MemoryEngine(), load(), 1)
    return [each for module in host.command_modules for each in getattr(module, "declared", ())]


def render(declared: Iterable[NodeCommand]) -> str:
    """Return the file's text, which has one line for each entry. Raise `ValueError` for a name that is
    declared twice, or a subcommand without a container.
    """
    known = [each.name.decode().lower() for top in node_commands.COMMANDS for each in (top, *top.subcommands)]
    places = {name: place for place, name in enumerate(known)}
    ordered = sorted(
        declared, key=lambda each: (each.name.endswith("|help"), places.get(each.name, len(known)))
    )
    names = [each.name for each in ordered]
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"{name} is declared twice")
        if name.partition("|")[0] not in names:
            raise ValueError(f"{name} has no container")
    rows = []
    for top in (each for each in ordered if "|" not in each.name):
        row = _row(top, top.group)
        if children := [_row(each, top.group) for each in ordered if each.name.startswith(f"{top.name}|")]:
            row = row.removesuffix("}") + ', "subcommands": [\n    ' + ",\n    ".join(children) + "\n  ]}"
        rows.append(row)
    return "[\n  " + ",\n  ".join(rows) + "\n]\n"


def _row(entry: NodeCommand, group: str) -> str:
    values = {
        field.name: getattr(entry, field.name)
        for field in dataclasses.fields(entry)
        if field.name != "handler" and getattr(entry, field.name) != field.default
    }
    return json.dumps(values | {"group": group})


if __name__ == "__main__":
    FILE.write_text(render(declarations()))
