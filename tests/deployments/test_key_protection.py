"""`comity deploy` says what protects the data, and asks before it settles for less."""

import pytest
from tests.deployments.life import ADDRESSES, Life
from tests.deployments.machines import comity

from comity.ops.deploy.host import Host
from comity.ops.hosts.layout import NODE_SERVICE

pytestmark = pytest.mark.slow


def test_script_must_choose_a_backup_or_a_key_beside_the_data_and_is_told_what_is_protected(
    tmp_path, monkeypatch
):
    def deploy(*words):
        return comity("deploy", *words, "--package", life.wheel, "--secrets", life.secrets, "--timeout", 30)

    life = Life(tmp_path, 1, monkeypatch, interrupted_share=0, outdated_share=0)
    try:
        install = "install", *life.truth.hosts, "--backup", life.truth.target
        done = deploy(*install)
        assert (done.returncode, "--backup-host" in done.stdout, life.secrets.exists()) == (2, True, False)
        done = deploy(*install, "--backup-host", ADDRESSES[0])
        assert done.returncode == 0, done.stderr
        assert "the master key lies in clear text on the data's disk" in done.stdout
        for address in life.truth.hosts:
            machine = life.machines[address]
            settings = machine.read(NODE_SERVICE.settings)
            with_command = settings.replace(
                f"file:{NODE_SERVICE.secrets}/master.key", "command:vault read key"
            )
            machine.write(NODE_SERVICE.settings, with_command.encode())
        life.task("renew")
        monkeypatch.setattr(Host, "has_program", lambda *_: False)
        done = deploy("add", ADDRESSES[3])
        assert (done.returncode, "lacks the source of its encryption_key" in done.stdout) == (2, True)
    finally:
        life.site.close()
