"""Runs the backup process with all its threads in virtual time."""

from contextlib import closing, contextmanager
from random import Random
from unittest.mock import Mock

from tests.support.backup_cluster import image_contents
from tests.support.backup_setup import start_backup
from tests.support.backup_timeline import DEFAULT_PLAN
from tests.unit.backup.virtual_threads import VirtualThreads

from comity.backup import service, spool
from comity.backup.archive import Archive
from comity.backup.format import WHOLE
from comity.backup.point_order import newest_recovery_point
from comity.node import NodeLimits
from comity.node.runtime.backup_messages import SESSION_ID_SETTING
from comity.replica import NEVER


class Site:
    """A node and its backup target. `service` and `process` belong to the backup that was started last."""

    def __init__(self, path, **options):
        self.backup = start_backup(count=1, bounds=NodeLimits(snapshot_chunk_bytes=2000), **options)
        self.threads = VirtualThreads(self.backup.now_s, lambda: self.backup.cluster.run(20))
        self.path, self.target, self.sleep = path, self.backup.shelf, self.threads.sleep
        self.data, self.log, self.starts, self.verify = {}, [], 0, Mock(return_value="")
        self.write()

    def status(self):
        return self.backup.cluster.hosts[1].backup.progress()

    def reader(self):
        """Return the connections and the clock of a new process."""
        return self.backup.other_reader()

    def start(self, host="a", spool_bytes=1 << 20, earlier=None, **plan):
        self.starts += 1
        run, nodes, archive = f"run{self.starts}", self.reader(), Archive(self.target)
        nodes.sleep = lambda seconds, until=bool: nodes._receive(0) or self.threads.wait(until, seconds)
        self.backup.do("CONFIG", "SET", SESSION_ID_SETTING, run)
        archive.reserve_for_cluster("cluster")
        self.spool = spool.Spool(archive, self.path / host, spool_bytes)
        plan = DEFAULT_PLAN._replace(rate=1 << 40, **plan)
        self.service = service.Service(
            nodes, ["1"], run, self.spool, plan, self.verify, self.log.append, earlier
        )
        self.process = self.threads.Thread(self.service.run, [lambda _: None])
        self.process.start()

    def stop(self, within_s=1.5):
        self.service.stopping = True
        assert self.process.join(within_s)

    def write(self, count=1):
        for number in range(len(self.data), len(self.data) + count):
            self.data[b"%d" % number] = value = Random(number).randbytes(1000)
            self.backup.do("SET", number, value)

    def point(self, at_ms=NEVER):
        return newest_recovery_point(self.backup.archive.list_packs(), at_ms, WHOLE)

    def restore(self, at_ms=NEVER):
        return image_contents(self.backup.image(self.point(at_ms)))

    def catch_up(self):
        """Wait until the node reports a current backup, check that claim, and return the recovery point."""
        now_ms = self.backup.wall_ms()
        assert self.threads.wait(lambda: self.status().newest_ms > now_ms + 1, 8), self.status()
        assert self.restore() == self.data
        return self.point()


@contextmanager
def open_site(path, monkeypatch, kind=Site, **options):
    site = kind(path, **options)
    monkeypatch.setattr(service, "MemoryReclaimer", Mock())
    for module in (service, spool):
        monkeypatch.setattr(module, "time", site.threads)
        monkeypatch.setattr(module, "threading", site.threads)
    with closing(site.threads):
        yield site
