"""The table of commands beside a bad node is complete."""

import typer
from tests.support.command_table.rows import ELSEWHERE, ROWS, WITHOUT_CLUSTER

from comity.cli.main import COMMANDS, application


def leaves(command, path=()):
    if not hasattr(command, "commands"):
        return {" ".join(path): command}
    return {
        name: leaf
        for word, each in command.commands.items()
        for name, leaf in leaves(each, (*path, word)).items()
    }


def test_each_command_has_a_row_or_a_reason():
    commands = leaves(typer.main.get_command(application(COMMANDS)))

    def expanded(reasons):
        listed = [name for names in reasons.values() for name in names.split(", ")]
        found = [
            [each for each in commands if f"{each} ".startswith(f"{name} ")] or [name] for name in listed
        ]
        return [each for group in found for each in group]

    with_row, without_cluster = [name for row in ROWS for name in row.commands], expanded(WITHOUT_CLUSTER)
    assert sorted(with_row + without_cluster + expanded(ELSEWHERE)) == sorted(commands)
    assert [
        name for name in without_cluster if any("--url" in each.opts for each in commands[name].params)
    ] == []
