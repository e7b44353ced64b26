"""A cluster in memory that awaits the finalization of its upgrade, after a day of a few minutes."""

import pytest
from tests.support.memory_client import Client
from tests.support.memory_cluster import Cluster
from tests.support.verdicts import reports_of

from comity.formats.versions import SUPPORTED, Formats
from comity.node.control import auto_finalize
from comity.node.runtime.messages import backup
from comity.node.runtime.messages.backup import GetCatalogue
from comity.node.status.verdict import judge
from comity.observe.status import decode_status

OLD, NEW = Formats(SUPPORTED.oldest, SUPPORTED.newest - 1), SUPPORTED
WAIT_S, STORE_S = 90, 10


@pytest.fixture(autouse=True)
def short_day(monkeypatch):
    monkeypatch.setattr(auto_finalize, "WAIT_S", WAIT_S)
    monkeypatch.setattr(auto_finalize, "STORE_INTERVAL_S", STORE_S)


class Upgraded(Cluster):
    """A cluster of the previous format, whose nodes have all been restarted with the new release."""

    def __init__(self, count=3):
        super().__init__(count, formats=OLD)
        self.elect()
        self.run(100)
        for node in range(1, count + 1):
            self.restart(node, NEW)

    def start(self, node):
        super().start(node)
        for peer in self.hosts:
            for one, other in ((node, peer), (peer, node)) if peer != node else ():
                sender = self.hosts[other]
                shown = sender.context.start_count, "", sender.config.formats
                assert self.hosts[one].peers.on_handshake(other, "", *shown) == ""

    def restart(self, node, formats):
        self.kill(node)
        self.formats = formats
        self.start(node)
        self.settle()

    def settle(self):
        while not all(host.health()[0] for host in self.hosts.values()):
            self.run(50)
        self.leader = self.elect()

    @property
    def is_finalized(self):
        return any(host.context.format == NEW.newest for host in self.hosts.values())

    def finalizes_within(self, seconds, each_second=lambda: None):
        for _ in range(seconds):
            each_second()
            self.run(1000)
            if self.is_finalized:
                return True
        return False

    def ask(self, command, node=1):
        return Client(self, node)(command)

    def upgrade(self, node=0):
        return decode_status(self.hosts[node or self.leader].status()).upgrade

    def verdict(self):
        reports_of(self)
        self.run(100)
        verdict = judge(reports_of(self))
        return verdict.state, {each.name: each.text for each in verdict.problems}

    def read_log(self, run, progress):
        """Greet every node as a backup process or an export does."""
        for host in self.hosts.values():
            host.backup.respond(run, backup.encode(GetCatalogue(run, 0, {}, progress)), None)
