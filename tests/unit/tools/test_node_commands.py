"""The command table has the node commands exactly as the node declares them."""

import json

import pytest
from tools.node_commands import FILE, declarations, render

from comity.node.dispatch.local import NodeCommand, subcommand


@pytest.fixture(scope="module")
def declared():
    return declarations()


def test_generated_file_is_up_to_date(declared):
    assert FILE.read_text() == render(declared), "run python -m tools.node_commands"


def test_order_of_declarations_does_not_change_the_file(declared):
    assert render(reversed(declared)) == render(declared)


def test_new_command_comes_last_and_new_subcommand_before_help(declared):
    added = [
        NodeCommand("COMITY.NEW", 1, "fast", None, "comity", "7.0.0", "Do something"),
        subcommand("MODULE NEW name", 3, "admin", None, "7.0.0", "Do something"),
    ]
    rows = {row["usage"]: row for row in json.loads(render([*added, *declared]))}
    assert list(rows)[-1] == "COMITY.NEW"
    module = rows["MODULE"]["subcommands"]
    assert [row["usage"] for row in module] == ["MODULE|LIST", "MODULE|NEW name", "MODULE|HELP"]
    assert {row["group"] for row in module} == {"server"}


@pytest.mark.parametrize(("usage", "error"), [("MODULE LIST", "declared twice"), ("NO SUCH", "no container")])
def test_duplicate_or_orphan_subcommand_is_rejected(declared, usage, error):
    with pytest.raises(ValueError, match=error):
        render([*declared, subcommand(usage, 2, "", None, "7.0.0", "Do something")])
