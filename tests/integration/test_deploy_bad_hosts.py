"""`comity deploy` beside one bad host, under real systemd. tests/deployments has every task and state."""

import os
import signal

import pytest
from tests.support.hosts import Hosts, can_run

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo"),
]


def test_practice_stop_and_start_finish_what_they_can(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        options = f"--package {hosts.wheel()} --backup file:///var/backups/comity --yes"
        hosts.run(f"comity deploy install root@10.0.0.1 root@10.0.0.2 root@10.0.0.3 {options}")
        hosts.run("comity cli KEYSPACE CREATE carts REPLICATION gossip && comity cli SET key value")

        # The backup's own host returns with an old copy of its data.
        hosts.on(1, "systemctl stop comity && cp -a /var/lib/comity /root/old && systemctl start comity")
        # A node announces its progress about once in each second with writes.
        hosts.run("comity status --wait; for n in 1 2 3 4 5; do comity cli SET later $n; sleep 1; done")
        hosts.on(1, "systemctl stop comity comity-backup && mv /var/lib/comity /root/current")
        hosts.on(1, "mv /root/old /var/lib/comity")
        assert "node 1 on 10.0.0.1 is refused" in hosts.run("comity deploy start", fails=True)
        assert hosts.process(1, "comity-backup")
        hosts.on(1, "systemctl stop comity && rm -r /var/lib/comity && mv /root/current /var/lib/comity")
        hosts.run("comity deploy start")

        os.kill(hosts.process(3), signal.SIGSTOP)
        assert "node 3 on 10.0.0.3 runs, but does not answer" in hosts.run("comity deploy stop --dry-run")
        hosts.power_off(3)
        for task, result in (("restore --practice", "can be restored"), ("stop --yes", "carts may miss")):
            output = hosts.run(f"comity deploy {task}")
            assert result in output
            assert "node 3 on 10.0.0.3 cannot be reached" in output
        assert not hosts.process(1, "comity-backup")
        output = hosts.run("comity deploy start", fails=True)
        assert "comity deploy replace 3" in output
        assert "repeat the command" not in output
        assert hosts.process(1, "comity-backup")
