"""Restores after every host is lost, with the first copy of the secrets."""

import json
import shutil
import time

import pytest
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import BACKUP, comity
from tests.deployments.site import Killed
from tests.deployments.truth import call, check_keys

from comity.backup.archive import Archive
from comity.backup.errors import format_time
from comity.backup.format import GroupManifest
from comity.backup.targets import local_path_of, target_at
from comity.ops.deploy.target_access import key_file
from comity.ops.hosts.creation import create_directory
from comity.ops.hosts.layout import NODE_SERVICE
from comity.ops.profile import has_profile, profile_path
from comity.server.encryption import load_master_key

pytestmark = pytest.mark.slow
FIRST, SECOND, SPARE = ADDRESSES[:3]


class Operator:
    def __init__(self, life):
        self.life, self.target = life, life.truth.target
        self.run("install", FIRST, "--backup", self.target)
        self.first_copy = shutil.copytree(life.secrets, life.root / "first-copy")

    def run(self, *words, secrets=None, fails=False):
        done = self.life.deploy(secrets or self.life.secrets, *words, "--package", self.life.wheel)
        assert bool(done.returncode) == fails, done.stderr
        return done.stdout + done.stderr

    def write(self, host, key):
        call([host], "SET", key, "value")
        time.sleep(3)

    def lose_everything(self):
        for machine in self.life.machines.values():
            machine.wipe()
        profile_path().unlink()
        self.life.secrets = self.first_copy


@pytest.fixture
def operator(tmp_path, monkeypatch):
    life = Life(tmp_path, 1, monkeypatch)
    try:
        yield Operator(life)
    finally:
        life.site.close()


def test_first_copy_restores_the_latest_keys_members_settings_and_a_profile(operator):
    machine, moved = operator.life.machines[SECOND], f"{operator.target}-moved"
    operator.write(FIRST, "key-1")
    operator.run("restore", SECOND)
    settings = machine.read(NODE_SERVICE.settings)
    machine.write(NODE_SERVICE.settings, f"stop_timeout_s = 17\n{settings}".encode())
    assert not comity("backup", "stop").returncode
    time.sleep(5)
    operator.run("install", "--backup", moved)
    operator.write(SECOND, "key-2")
    operator.lose_everything()
    assert f" ago) in {moved};" in operator.run("restore")
    check_keys([SECOND], {"key-1", "key-2"})
    assert "stop_timeout_s = 17" in machine.read(NODE_SERVICE.settings)
    assert has_profile()


def test_fork_needs_a_choice_and_a_forged_description_is_ignored(operator):
    life = operator.life
    life.network.hidden.add(FIRST)
    operator.run("restore", SPARE)
    life.network.hidden.clear()
    operator.write(FIRST, "key-real")
    operator.write(SPARE, "key-practice")
    forged = (life.secrets / "deployment.json").read_bytes()
    Archive(target_at(operator.target), b"k" * 32).write_object("description", forged)
    operator.lose_everything()
    assert "forked" in operator.run("restore", fails=True)
    assert "tampered with; it is ignored" in operator.run("restore", "--from", operator.target)
    check_keys([FIRST], {"key-real"})


def test_restore_keeps_the_alert_destination_and_asks_about_a_deleted_user(operator):
    webhook = "http://127.0.0.1:1/alerts"
    call([FIRST], "CONFIG", "SET", "comity-alert-to", webhook)
    call([FIRST], "ACL", "SETUSER", "leaver", "on", ">left", "~*", "+@all")
    operator.write(FIRST, "key-1")
    at = "--at", format_time(int(1000 * time.time()))
    time.sleep(2)
    call([FIRST], "ACL", "DELUSER", "leaver")
    operator.write(FIRST, "key-2")
    assert "'leaver'" in operator.run("restore", *at, fails=True)
    check_keys([FIRST], {"key-1", "key-2"})
    operator.run("restore", *at, "--users", "latest")
    check_keys([FIRST], {"key-1"})
    assert "leaver" not in str(call([FIRST], "ACL", "USERS"))
    assert "127.0.0.1:1" in str(call([FIRST], "CONFIG", "GET", "comity-alert-to"))


@pytest.mark.parametrize("is_blank", [False, True])
def test_restore_does_not_drop_the_writes_of_partial_points(operator, monkeypatch, is_blank):
    operator.write(FIRST, "key-1")
    with monkeypatch.context() as patch:
        patch.setattr(
            "comity.backup.capture.GroupManifest", lambda *args: GroupManifest(*args[:3], False, *args[4:])
        )
        time.sleep(5)
        operator.write(FIRST, "key-2")
        if is_blank:
            operator.lose_everything()
        assert "the backup has later writes" in operator.run("restore", fails=True)
    operator.run("restore", "--partial")
    check_keys([FIRST], {"key-1", "key-2"})


def test_failed_restore_keeps_the_cluster_and_the_recorded_backup_host(operator):
    life = operator.life

    def build(*_):
        raise SystemExit("a segment is missing")

    operator.write(FIRST, "key-1")
    life.machines[FIRST].agent.build = build
    assert "segment is missing" in operator.run("restore", "--backup-host", SECOND, fails=True)
    check_keys([FIRST], {"key-1"})
    assert json.loads((life.secrets / "ssh.json").read_text())["backup"].endswith(FIRST)
    assert SECOND not in (life.secrets / "deployment.json").read_text()


@pytest.mark.parametrize("flaw", ["missing segment", "run from the future"])
def test_blank_host_restores_the_latest_sound_point_of_several_runs(operator, flaw):
    life, folder = operator.life, local_path_of(operator.target)
    operator.write(FIRST, "key-1")
    assert not comity("backup", "stop").returncode
    time.sleep(5)
    archive = Archive(target_at(operator.target), load_master_key(f"file:{key_file(life.secrets)}"))
    shift_ms = 86_400_000 if flaw == "run from the future" else -60_000
    for name in archive.list_packs():
        copy = name._replace(run="0", at_ms=name.at_ms and name.at_ms + shift_ms, idle_until_ms=0)
        archive.write_pack(copy, archive.encode(str(copy), archive.read_pack(name)))
    operator.run("install", "--backup", operator.target)
    for key in ("key-2", "key-3", "key-4"):
        operator.write(FIRST, key)
    operator.lose_everything()
    keys = {"key-1", "key-2", "key-3", "key-4"}
    if flaw == "missing segment":
        listing = archive.list_packs()
        (folder / str(next(name for name in listing if "key-3" in str(archive.read_pack(name))))).unlink()
        keys -= {"key-3", "key-4"}
    operator.run("restore")
    check_keys([FIRST], keys)


def test_new_secrets_with_the_old_backup_key_restore_without_the_old_ca(operator):
    life, new = operator.life, operator.life.root / "new-secrets"
    operator.write(FIRST, "key-1")
    operator.lose_everything()
    create_directory(new, "comity", {1: [SECOND]}, operator.target)
    shutil.copy(life.secrets / "backup/backup.key", new / "backup")
    authority = (new / "ca.crt").read_text()
    operator.run("restore", secrets=new)
    check_keys([SECOND], {"key-1"})
    assert life.machines[SECOND].read(f"{NODE_SERVICE.secrets}/ca.crt") == authority


def restore_beside_production(operator, secrets, *options):
    operator.life.network.hidden.add(FIRST)
    operator.run("restore", SPARE, *options, secrets=secrets)
    operator.life.network.hidden.clear()
    operator.write(SPARE, "key-practice")


def test_restore_that_never_saw_the_old_hosts_is_not_taken_for_their_successor(operator):
    life = operator.life
    operator.write(FIRST, "key-real")
    life.machines[FIRST].power_off()
    restore_beside_production(operator, life.secrets)
    restore_beside_production(operator, life.secrets, "--from", operator.target)
    original = life.secrets
    operator.lose_everything()
    for secrets in (original, life.secrets):
        assert f"  {operator.target}: from" in operator.run("restore", FIRST, secrets=secrets, fails=True)
    operator.run("restore", "--from", operator.target)
    operator.write(FIRST, "key-later")
    operator.lose_everything()
    operator.run("restore", "--again")
    check_keys([FIRST], {"key-real", "key-later"})


@pytest.mark.soak
def test_restore_beside_production_that_is_killed_as_its_backup_starts_is_no_successor(operator):
    life = operator.life

    def kill(*_):
        if life.machines[SPARE].is_active(BACKUP):
            raise Killed

    life.machines[FIRST].power_off()
    life.network.hidden.add(FIRST)
    assert life.deploy(life.secrets, "restore", SPARE, "--package", life.wheel, fault=kill).returncode
    operator.write(SPARE, "key-practice")
    life.network.hidden.clear()
    operator.lose_everything()
    assert "forked" in operator.run("restore", FIRST, fails=True)


def test_directory_that_has_moved_to_another_target_sees_the_fork(operator):
    original = operator.life.secrets
    restore_beside_production(operator, original, "--backup", f"{operator.target}-practice")
    operator.write(FIRST, "key-real")
    operator.lose_everything()
    assert "forked" in operator.run("restore", FIRST, secrets=original, fails=True)
    operator.run("restore", FIRST, "--from", operator.target, secrets=original)
    check_keys([FIRST], {"key-real"})


def test_practice_changes_neither_the_cluster_nor_its_records(operator):
    life = operator.life

    def records():
        return {at: at.read_bytes() for at in (profile_path(), *life.secrets.rglob("*")) if at.is_file()}

    operator.write(FIRST, "key-1")
    before, processes = records(), dict(life.machines[FIRST].processes)
    for host in (SPARE, FIRST):
        output = operator.run("restore", host, "--practice")
        assert ": 1 restored" in output
        assert "tolerate one failure" not in output
        assert not list(life.machines[host].path("/var/lib").glob("*restore*"))
    assert "leave out" in operator.run("restore", "--practice", "--engines", fails=True)
    assert records() == before
    assert all(each.is_alive for each in processes.values())
    operator.write(FIRST, "key-2")
    operator.lose_everything()
    operator.run("restore")
    check_keys([FIRST], {"key-1", "key-2"})


def test_writes_during_a_restore_and_a_return_to_an_earlier_backup_leave_no_fork(operator):
    def after_a_write(function):
        return lambda *arguments: operator.write(FIRST, "key-lost") or function(*arguments)

    operator.write(FIRST, "key-1")
    at, agent = format_time(int(time.time() * 1000)), operator.life.machines[SECOND].agent
    time.sleep(2)
    list_target = agent.list_target

    def build(*arguments, original=agent.build):
        agent.list_target, agent.build = list_target, original
        return original(*arguments)

    agent.list_target, agent.build = after_a_write(list_target), after_a_write(build)
    operator.run("restore", SECOND)
    newest = operator.life.secrets
    operator.lose_everything()
    operator.run("restore", "--dry-run")
    operator.run("restore", "--at", at, secrets=newest)
    operator.write(SECOND, "key-2")
    operator.lose_everything()
    operator.run("restore")
    check_keys([SECOND], {"key-1", "key-2"})
