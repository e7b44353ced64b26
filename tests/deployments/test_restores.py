"""Restores after every host is lost, with the first copy of the secrets."""

from __future__ import annotations

import json
import shutil
import time

import pytest
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import comity
from tests.deployments.truth import call, check_keys

from comity.backup.archive import Archive
from comity.backup.targets import target_at
from comity.ops.hosts.creation import create_directory
from comity.ops.hosts.layout import NODE_SERVICE
from comity.ops.profile import has_profile, profile_path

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
