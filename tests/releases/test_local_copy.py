"""`comity up` copies the directories of an old release before its nodes raise them."""

import pytest
from tests.releases.old_sources import LAST, TENTH
from tools.fixtures.archive import FIXTURES, unpack

from comity.ops.errors import CommandError
from comity.ops.local import old_data
from comity.ops.local.old_data import copy_if_below_floor

pytestmark = pytest.mark.slow


def files_in(directory):
    found = directory.glob("node-*/**/*")
    return {each.relative_to(directory): each.read_bytes() for each in found if each.is_file()}


@pytest.mark.parametrize("name", ["8432aa15/cluster-killed", f"{TENTH}/encrypted-killed"])
def test_old_data_is_copied_whole_unless_a_node_still_runs(name, tmp_path, monkeypatch):
    unpack(FIXTURES / name, tmp_path)
    before, key = files_in(tmp_path), f"file:{tmp_path}/encryption.key"
    for _ in range(2):
        assert files_in(copy_if_below_floor(tmp_path, key)) == files_in(tmp_path) == before
    monkeypatch.setattr(old_data, "lock_holder", lambda _: 7)
    with pytest.raises(CommandError, match="stop all nodes"):
        copy_if_below_floor(tmp_path, key)


def test_new_and_recent_data_is_not_copied(tmp_path):
    assert copy_if_below_floor(tmp_path, "") is None
    unpack(FIXTURES / f"{LAST}/cluster-killed", tmp_path)
    assert files_in(tmp_path)
    assert copy_if_below_floor(tmp_path, "") is None
