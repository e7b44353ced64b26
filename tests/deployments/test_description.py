"""The description through a deployment's life, on fake hosts."""

import json
import shutil
import time
import tomllib

import pytest
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import BACKUP, NODE, comity, revoked_in
from tests.deployments.truth import url_of

from comity.backup.targets import local_path_of
from comity.ops.deploy.description import DESCRIPTION_FILE, decode
from comity.ops.deploy.host import Host, HostError
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_SERVICE, NODE_SERVICE

pytestmark = pytest.mark.slow
FIRST, SECOND, THIRD, FOURTH, FIFTH = ADDRESSES[:5]
HOST_COPY, MASTER_KEY = f"{NODE_SERVICE.secrets}/{DESCRIPTION_FILE}", f"{NODE_SERVICE.secrets}/master.key"


@pytest.fixture
def life(tmp_path, monkeypatch):
    made = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    try:
        made.task("install", *made.truth.hosts, "--package", made.wheel, "--backup", made.truth.target)
        yield made
    finally:
        made.site.close()


def described(life):
    return decode((life.secrets / DESCRIPTION_FILE).read_bytes())


def settings_on(life, address):
    return tomllib.loads(life.machines[address].read(NODE_SERVICE.settings))


def edit(life, address, text):
    machine = life.machines[address]
    machine.write(NODE_SERVICE.settings, f"{machine.read(NODE_SERVICE.settings)}{text}\n".encode())


def copy_of_secrets(life):
    return shutil.copytree(life.secrets, life.root / "copy")


def test_adopted_settings_and_the_present_key_reach_rebuilt_and_added_hosts(life):
    for file in list(life.root.rglob(DESCRIPTION_FILE)):  # Earlier releases keep none.
        file.unlink()
    outdated, first_key = copy_of_secrets(life), life.machines[FIRST].read(MASTER_KEY)
    for zone, address in enumerate(life.truth.hosts):
        edit(life, address, f'labels = "zone={zone}"\nmemory_bytes = "600mb"\nsentinel_master = "hunter2"')
        edit(life, address, "[bounds]\nconnections = 77")
    before = settings_on(life, FIRST)
    life.rotate_master_keys()
    assert settings_on(life, FIRST) == before
    copies = [each.read_text() for each in life.root.rglob(DESCRIPTION_FILE)]
    assert len(copies) == 5
    assert not any("hunter2" in each for each in copies)

    life.secrets, archive = outdated, local_path_of(life.truth.target)
    life.machines[FIRST].wipe()
    archive.rename(life.root / "unmounted")
    time.sleep(6)
    asked = comity("deploy", "rebuild", 1, "--package", life.wheel, "--secrets", life.secrets)
    assert (asked.returncode, "missing or empty" in asked.stdout, archive.exists()) == (2, True, False)
    (life.root / "unmounted").rename(archive)
    life.task("rebuild", 1, "--package", life.wheel)
    assert settings_on(life, FIRST) | {"members": ""} == before | {"members": ""}

    added = life.deploy(life.secrets, "add", FOURTH, "--package", life.wheel)
    assert (added.returncode, "does not get the settings labels," in added.stdout) == (0, True)
    found = settings_on(life, FOURTH)
    assert (found["bounds"], found["sentinel_master"], "labels" in found) == (
        before["bounds"],
        "hunter2",
        False,
    )
    (key,) = {life.machines[each].read(MASTER_KEY) for each in ADDRESSES[:4]}
    assert key != first_key


def test_failed_tasks_leave_the_backup_as_it_was(life, monkeypatch):
    before, install, other = described(life).backups, Host.install, (life.root / "other").as_uri()

    def failing_install(host, folder, **options):
        if str(host) == SECOND or other in (folder / "backup.env").read_text():
            install(host, folder, start=False)
            raise HostError("the service has exited")
        return install(host, folder, **options)

    def fail(*words):
        life.failing_task(*words)
        assert described(life).backups == before
        assert json.loads((life.secrets / "intention.json").read_text())["task"] == words[0]
        assert json.loads((life.secrets / "ssh.json").read_text())["backup"] == FIRST
        installed = life.machines[FIRST].read(f"{BACKUP_SERVICE.secrets}/backup.env")
        assert backup.target_of(life.secrets) == backup.target_in(installed) == life.truth.target

    def failing_build(*_, **__):
        raise HostError("a segment is missing")

    with monkeypatch.context() as broken:
        broken.setattr(Host, "install", failing_install)
        broken.setattr("comity.ops.deploy.restore.steps.build_node", failing_build)
        fail("restore", "--backup-host", SECOND)
        fail("install", "--backup-host", SECOND)
        assert [at for at, each in life.machines.items() if each.is_active(BACKUP)] == [FIRST]
        assert not comity("backup", "stop", "--url", url_of(life.truth.hosts)).returncode
        time.sleep(4)
        fail("install", "--backup", other)
    outdated = copy_of_secrets(life)
    life.task("install", "--backup", other)
    life.secrets = outdated
    life.task("install")
    assert [each.target for each in described(life).backups] == [life.truth.target, other]
    assert life.machines[FIRST].processes[BACKUP].target == other
    assert not (life.secrets / "intention.json").exists()


def test_removed_node_stays_out_and_an_outdated_directory_undoes_nothing(life):
    outdated = copy_of_secrets(life)
    life.task("add", FOURTH, "--package", life.wheel)
    assert not comity("member", "remove", 4, "--url", url_of(life.truth.hosts)).returncode
    time.sleep(3)
    life.machines[FOURTH].stop(NODE)
    life.network.hidden.add(FOURTH)
    life.task("install", "--dry-run")
    life.network.hidden.clear()
    life.task("install")
    assert not life.machines[FOURTH].is_active(NODE)
    assert [each.id for each in described(life).members] == [1, 2, 3]

    assert not comity("certs", "revoke", "node 4", "--offline", "--secrets", life.secrets).returncode
    life.task("renew", "--within", 10_000)
    revoked, life.secrets = revoked_in(life.secrets), outdated
    forged = json.loads(life.machines[THIRD].read(HOST_COPY))
    forged["description"]["revisions"].append("later")
    life.machines[THIRD].write(HOST_COPY, json.dumps(forged).encode())
    life.task("add", FIFTH, "--package", life.wheel)
    assert [each.id for each in described(life).members] == [1, 2, 3, 5]
    assert "later" not in described(life).revisions
    assert revoked_in(life.machines[FIFTH].path(NODE_SERVICE.secrets)) == revoked != set()


def test_practice_restore_on_a_former_members_host_misleads_no_outdated_directory(life):
    cluster, outdated = described(life).cluster_id, copy_of_secrets(life)
    life.task("replace", 3, FOURTH, "--package", life.wheel)
    life.network.hidden.update((FIRST, SECOND, FOURTH))
    life.task("restore", THIRD, "--package", life.wheel)
    assert described(life).cluster_id != cluster
    life.network.hidden.clear()
    life.secrets = outdated
    life.task("renew")
    assert (described(life).cluster_id, [each.id for each in described(life).members]) == (cluster, [1, 2, 4])


def test_reinstalled_hosts_get_no_setting_that_stops_their_restore(life, capsys):
    life.check()
    for address in life.truth.hosts:
        edit(life, address, 'export_dir = "/var/lib/dumps"\ncluster_key_file = "/etc/cluster.key"')
        edit(life, address, 'charters = "/etc/charters"\ncharters_only = true\nprotocol = ["/etc/plugins"]')
        edit(life, address, 'keyspaces = "static"\naudit = "/var/lib/comity/trail"')
    life.task("renew")
    for address in life.truth.hosts:
        life.machines[address].wipe()
    life.machines[SECOND].path("/var/lib/dumps").mkdir()
    life.restore()
    life.check()
    assert f"node 1 on {FIRST} lacks /var/lib/dumps" in capsys.readouterr().out
    found = [settings_on(life, each) for each in life.truth.hosts]
    assert ["export_dir" in each for each in found] == [False, True, False]
    assert {each["audit"] for each in found} == {"/var/lib/comity/trail"}


def test_restore_leaves_the_master_keys_that_earlier_releases_use(life):
    """They encrypt restored data with the directory's key, and install that of the node's folder."""
    life.lose_all_hosts()
    first, present = (life.secrets / "master.key").read_text(), life.machines[FIRST].read(MASTER_KEY)
    assert {each.read_text() for each in life.secrets.glob("node-*/master.key")} == {first} != {present}
    assert present in [each.read_text() for each in life.secrets.glob("node-1/*.key")]


def test_init_returns_to_a_former_target_also_after_a_failed_task(life):
    former = life.truth.target
    life.change_target()
    life.network.hidden.add(THIRD)
    life.failing_task("renew")
    life.network.hidden.clear()
    assert not comity("backup", "stop", "--url", url_of(life.truth.hosts)).returncode
    time.sleep(4)
    assert not comity("init", life.secrets, "--backup", former).returncode
    life.task("install")
    assert life.machines[FIRST].processes[BACKUP].target == described(life).backup.target == former
