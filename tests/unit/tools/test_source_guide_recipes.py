"""The code in the contributors' recipes works in the modules to which they add it."""

import re
from pathlib import Path

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.formats.versions import SUPPORTED
from comity.node.runtime import dynamic_config
from comity.protocols.raft.leader import RaftLeader
from comity.simulator.mutants import raft
from comity.simulator.mutants.mutation import inserted
from comity.store import execution
from comity.store.types.strings import commands

ROOT = Path(__file__).parents[3]
GUIDES = [
    ROOT / "docs" / "contributing" / "source-guide.md",
    *(ROOT / "src" / "comity" / folder / "README.md" for folder in ("node", "simulator", "store/types")),
]
RECIPES = {
    section.partition("\n")[0]: blocks
    for guide in GUIDES
    for section in re.split(r"\n###? ", guide.read_text())
    if (blocks := re.findall(r"```python\n(.*?)```", section, re.DOTALL))
}


def added_to(module, code):
    """Run `code` with a module's names and the constant that the reader defines. Return its `added`."""
    names = {**vars(module), "WITH_REVERSE": SUPPORTED.newest}
    exec(code, names)
    return names["added"]


def test_every_recipe_with_code_has_a_test():
    assert list(RECIPES) == ["A command", "Adding a setting", "Adding a mutant"]


def test_command_reverses_a_string_and_keeps_its_ttl_from_its_format_on(monkeypatch):
    handler, row = RECIPES["A command"]
    (entry,) = added_to(commands, f"{handler}\nadded = [{row}]")
    for name, dispatch in execution._dispatch_table([(entry.name, entry)]).items():
        monkeypatch.setitem(execution.LOG_DISPATCH, name, dispatch)
    requests = [words(each) for each in ("REVERSE k", "SET k abc EX 9", "REVERSE k", "GET k", "TTL k")]
    assert Replica(Log()).run(*requests) == [b":0\r\n", b"+OK\r\n", b":1\r\n", b"$3\r\ncba\r\n", b":9\r\n"]
    assert Replica(Log(format=SUPPORTED.newest - 1)).run(*requests)[3] == b"$3\r\nabc\r\n"


def test_setting_checks_its_values_and_needs_the_new_format(monkeypatch):
    (row,) = RECIPES["Adding a setting"]
    ((name, setting),) = added_to(dynamic_config, f"added = {{{row}}}").items()
    monkeypatch.setitem(dynamic_config.SETTINGS, name, setting)
    assert dynamic_config.parse_setting(name, setting.default) == (name, setting.default)
    assert dynamic_config.setting_of(name).since == SUPPORTED.newest
    with pytest.raises(dynamic_config.SettingError):
        dynamic_config.parse_setting(name, "0")


def test_mutant_replaces_the_commit_rule():
    (row,) = RECIPES["Adding a mutant"]
    (mutant,) = added_to(raft, f"added = [{row}]")
    with inserted(mutant):
        assert RaftLeader.quorum_match is RaftLeader.own_match
