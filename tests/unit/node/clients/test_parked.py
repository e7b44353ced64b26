"""Each parked command has a deadline of its own, and a rejected EXEC ends its transaction."""

from tests.support.memory_client import OK, Client, started


def hold(cluster):
    """Make node 1 treat the keys of database 0 as migrating. Return the function that ends this."""
    router = cluster.hosts[1].router
    router.tables[0].set_owners({}, router.migrating_placeholder, True, ())
    return lambda: router.tables[0].set_owners({}, router.default, True, ())


def test_commands_that_each_wait_briefly_do_not_time_out():
    cluster = started(1)
    client = Client(cluster)
    for count in range(1, 9):
        release = hold(cluster)
        client.send("INCR n")
        cluster.run(900)
        release()
        assert client.receive() == [count]


def test_exec_that_waits_too_long_ends_its_transaction():
    cluster = started(1)
    client = Client(cluster)
    release = hold(cluster)
    assert client.pipeline("MULTI", "SET k v", "EXEC", within_ms=6000)[-1].startswith("TRYAGAIN")
    release()
    assert client.pipeline("GET k", "SET k w") == [None, OK]
