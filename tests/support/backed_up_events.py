"""An in-memory cluster with a backup, which is replayed to just before a destructive command."""

from tests.support.backup_cluster import BackupHarness
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

from comity.backup.before_event import replay_before
from comity.store.engines.memory import MemoryEngine

KEYS = [f"k{number}" for number in range(6)]


def backed_up(*setup, nodes=1):
    backup = BackupHarness(started(nodes, RecordingCluster))
    client = Client(backup.cluster, nodes)
    for each in setup:
        assert client(each) == OK
    backup.moment()
    return backup, client


def before(backup, event=-1):
    backup.moment()
    archive, event = backup.archive, backup.cluster.events()[event]
    return replay_before(archive, archive.list_packs(), event, MemoryEngine())


def contents(found, keyspace):
    return {key.decode(): cell[0].decode() for _, key, cell in found.image.cells(keyspace)}


def fill(client, value, *databases):
    for database in databases:
        assert client.pipeline(f"SELECT {database}", *(f"SET {key} {value}" for key in KEYS)) == [OK] * 7
