"""A transfer that cannot pin its connections notices a swap afterwards."""

from contextlib import closing, nullcontext

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_connections import MemoryConnections

from comity.ops.transfer.pins import TargetReplacedError
from comity.ops.transfer.target import Target


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "swaps"),
    [
        ("ACL SETUSER default -comity.pin -comity.status", "1 2"),
        ("ACL SETUSER default -comity.pin -comity.destructive", "1 0"),
        ("ACL SETUSER default -comity.pin -comity.destructive -comity.status", "2 3"),
    ],
)
def test_import_without_a_pin_fails_only_if_its_database_was_swapped(monkeypatch, setup, swaps):
    MemoryConnections(cluster := started(1), monkeypatch)
    admin = Client(cluster)
    assert admin(setup) == OK
    with closing(Target({"host": "host", "port": 1}, databases={0: 1})) as target:
        for pair in swaps.split(","):
            target.put_string(0, b"k", 0, b"v")
            target.flush()
            assert admin(f"SWAPDB {pair}") == OK
        target.put_string(0, b"k", 0, b"v")
        with pytest.raises(TargetReplacedError) if "1" in swaps else nullcontext():
            target.verify()
