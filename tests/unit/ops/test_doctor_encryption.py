"""`comity doctor` and `comity deploy install` claim no more than the place of the master key allows."""

import os

import pytest

from comity.observe.status import Status
from comity.ops.doctor.encryption import check_master_keys
from comity.server import encryption


def test_each_place_of_a_master_key_gets_its_own_finding():
    places = {1: "data-disk", 2: "memory", 3: "data-disk", 4: None, 5: "command"}
    statuses = {node: Status(encrypted=True, master_key=place) for node, place in places.items()}
    exposed, sealed, unknown, fetched = check_master_keys(statuses | {6: Status(encrypted=False)})
    assert [each.level for each in (exposed, sealed, unknown, fetched)] == ["warning", "ok", "warning", "ok"]
    assert ("1, 3" in exposed.text, "a stolen disk" in exposed.text) == (True, True)
    assert "not reported" in unknown.text


def test_key_beside_the_data_is_found_through_a_link(tmp_path):
    (tmp_path / "key").touch()
    (tmp_path / "link").symlink_to("key")
    assert encryption.master_key_place(f"file:{tmp_path}/link", str(tmp_path)) == "data-disk"
    assert encryption.master_key_place(f"file:{tmp_path}/gone", str(tmp_path)) == ""
    assert encryption.master_key_place("command:vault read secret", str(tmp_path)) == "command"


@pytest.mark.parametrize(("kind", "place"), [("tmpfs", "memory"), ("ext4", "other-disk")])
def test_key_on_another_file_system_is_told_by_its_type(tmp_path, monkeypatch, kind, place):
    monkeypatch.setattr(encryption, "file_system_type", lambda _: kind)
    assert encryption.master_key_place(f"file:{os.devnull}", str(tmp_path)) == place
