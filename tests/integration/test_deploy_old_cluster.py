"""`comity deploy upgrade` of a cluster that is too old for a rolling upgrade, under real systemd."""

import pytest
from tests.releases.old_sources import NINTH
from tests.support.hosts import Hosts, can_run

import comity

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo"),
]


def test_old_cluster_is_stopped_copied_and_raised_only_with_consent(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        old, upgrade = hosts.wheel(NINTH), f"comity deploy upgrade {hosts.wheel()}"
        hosts.on(3, "mkdir /var/lib/comity && mount -t tmpfs disk /var/lib/comity")
        hosts.run(
            f"comity-{NINTH} deploy install root@10.0.0.1 root@10.0.0.2 root@10.0.0.3 --package {old} --yes "
            "--backup file:///var/backups/comity"
        )
        hosts.run(f"comity-{NINTH} cli SET kept value")
        processes = [hosts.process(host) for host in (1, 2, 3)]
        assert "all nodes must stop" in hosts.run(upgrade, fails=True)
        assert [hosts.process(host) for host in (1, 2, 3)] == processes

        assert f"run comity {comity.__version__}, and the cluster has their newest" in hosts.run(
            f"{upgrade} --yes"
        )
        assert "value" in hosts.run("comity cli GET kept")
        hosts.run("comity backup status")
        hosts.on(1, "ls /var/lib/comity.before-*Z/wal/*.wal")
        hosts.on(3, "ls /var/lib/comity/lost+found/before-*Z/wal/*.wal")
        assert "stop node" not in hosts.run(f"{upgrade} --dry-run")
        assert "earlier-releases" in hosts.run("comity deploy rollback", fails=True)
