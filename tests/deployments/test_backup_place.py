"""`deploy` and `doctor` warn of a backup on a node's machine, until it has been moved as they advise."""

import re

import pytest
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import BACKUP
from tests.deployments.truth import url_of

from comity.ops.doctor.cluster import check_backup_place
from comity.ops.node_status import query_members, query_reports

pytestmark = pytest.mark.slow
WARNING = "is on the machine of node 1,"


@pytest.fixture
def life(tmp_path, monkeypatch):
    made = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    try:
        yield made
    finally:
        made.site.close()


def install(life):
    words = *life.truth.hosts, "--package", life.wheel, "--backup", life.truth.target
    return life.deploy(life.secrets, "install", *words)


def findings(life):
    return list(check_backup_place(query_reports(query_members(url_of(life.truth.hosts)))))


def test_usual_installation_succeeds_with_a_warning_whose_command_moves_the_backup(life):
    done = install(life)
    (found,) = findings(life)
    assert (done.returncode, found.level, WARNING in found.text) == (0, "warning", True)
    assert f"warning: {found.text}; {found.remedy}" in done.stdout

    words = re.search("`comity deploy (.*?)`", found.remedy)[1].split()
    values = {"HOST": ADDRESSES[3], "WHEEL": life.wheel}
    moved = life.deploy(life.secrets, *(values.get(each, each) for each in words))
    assert (moved.returncode, "would be lost" in moved.stdout, findings(life)) == (0, False, []), moved
    assert [at for at, each in life.machines.items() if each.is_active(BACKUP)] == [ADDRESSES[3]]


def test_backup_on_a_network_file_system_causes_no_warning(life, monkeypatch):
    mounts = {"/": "ext4", str(life.root.resolve()): "nfs4"}
    monkeypatch.setattr("comity.system.calls.mount_types", lambda: mounts)
    done = install(life)
    assert (done.returncode, WARNING in done.stdout, findings(life)) == (0, False, [])
