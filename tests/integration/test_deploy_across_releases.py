"""`comity deploy` of the last release operates a host that runs this one, and the reverse."""

import pytest
from tests.releases.old_sources import LAST
from tests.support.hosts import Hosts, can_run, wait_for_the_backup

pytestmark = pytest.mark.skipif(not can_run(), reason="needs root, systemd-nspawn, sshd and sudo")


@pytest.mark.soak
@pytest.mark.parametrize("tool_is_old", [True, False], ids=["old tool", "old host"])
def test_tool_installs_configures_and_restores_a_host_of_the_other_release(tmp_path, tool_is_old):
    with Hosts(tmp_path, 1) as hosts:
        old, new = hosts.wheel(LAST), hosts.wheel()
        tool, package = (f"comity-{LAST}", new) if tool_is_old else ("comity", old)
        hosts.run(
            f"{tool} deploy install root@10.0.0.1 --package {package} --yes "
            "--backup file:///var/backups/comity"
        )
        hosts.run(f"{tool} cli SET kept value && {tool} status")

        # The host's release judges the settings, before its node is stopped.
        process = hosts.process(1)
        assert "did you mean" in hosts.run(f"{tool} deploy configure lables=a=b --yes", fails=True)
        assert hosts.process(1) == process
        hosts.run(f"{tool} deploy configure labels=rack=a --yes")
        assert hosts.process(1) not in (None, process)
        assert "rack" in (hosts.root(1) / "etc/comity.toml").read_text()

        backed_up_s = wait_for_the_backup(hosts)
        hosts.run(f"{tool} cli SET kept later")
        hosts.run(f"{tool} deploy restore --at {backed_up_s} --yes")
        assert "value" in hosts.run(f"{tool} cli GET kept")
