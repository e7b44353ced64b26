"""Settings, restarts and `maxmemory` on one host with real systemd, under the last release and this one."""

import pytest
from tests.releases.old_sources import LAST
from tests.support.hosts import Hosts, can_run
from tests.support.runbooks import commands
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo")


@pytest.mark.soak
def test_node_at_maxmemory_is_maintained_and_no_failed_start_goes_unnoticed(tmp_path):
    with Hosts(tmp_path, 1) as hosts:
        old, new = hosts.wheel(LAST), hosts.wheel()
        hosts.run(f"comity-{LAST} deploy install root@10.0.0.1 --package {old}")
        hosts.run("comity cli SET kept value && comity config set maxmemory 1")
        until("writes are refused", lambda: "OOM" in hosts.run("comity cli SET more 1 || true"), 60)
        file, process = hosts.root(1) / "etc/comity.toml", hosts.process(1)
        settings = file.read_text()

        assert "did you mean" in hosts.run("comity deploy configure lables=a=b --yes", fails=True)
        assert hosts.process(1) == process
        output = hosts.run("comity deploy configure cluster_port=22 --yes", fails=True)
        assert "cannot listen" in output
        assert "old settings again" in output
        assert file.read_text() == settings

        hosts.run(f"comity deploy upgrade {new} --yes")
        for _, line in commands("encryption-at-rest.md", "Key rotation"):
            if line.startswith("comity deploy"):
                assert "does not decrypt" in hosts.run("comity deploy restart --yes", fails=True)
                hosts.run(f"{line} --yes")
            else:
                hosts.on(1, line)
        hosts.run("comity deploy rollback --yes && comity deploy renew --within 400")
        assert "value" in hosts.run("comity cli GET kept")

        settings = file.read_text()
        file.write_text(f"{settings}typo = 1\n")
        hosts.on(1, "systemctl restart comity", fails=True)
        hosts.on(1, "systemctl is-failed comity")
        # A new node whose only peer never starts has no quorum.
        file.write_text(settings.replace('members = "', 'members = "2=10.0.0.1:6480/10.0.0.1:6380,'))
        hosts.on(1, "mv /var/lib/comity /var/lib/kept && rm -f /etc/comity-secrets/expect*")
        hosts.on(1, "timeout 100 systemctl restart comity")
