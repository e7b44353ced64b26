"""An internal error in a command affects only the client that sent it."""

from typing import Any

from tests.support.memory_cluster import Cluster


def fails(*_: Any) -> Any:
    """Simulate a bug."""
    raise IndexError("one too far")


def cluster_with_event_log() -> tuple[Cluster, list[str]]:
    """Return a cluster whose node 1 may have internal errors, and the list of events that node 1 logs."""
    cluster, logged = Cluster(3), list[str]()
    cluster.elect()
    host = cluster.hosts[1]
    host.context.log_event = lambda event, **fields: logged.append(f"{event}: {fields.get('exc_info')}")
    host.check = lambda: None  # type: ignore[method-assign]
    return cluster, logged


def test_exception_in_admission_returns_an_error_and_closes_the_connection() -> None:
    cluster, logged = cluster_with_event_log()
    clients, connection = cluster.hosts[1].clients, cluster.connect(1)
    dispatcher: Any = cluster.hosts[1].client_input.dispatcher
    admit, dispatcher.next_request = dispatcher.next_request, fails
    cluster.send(1, connection, ("GET", "a"), ("GET", "b"))
    dispatcher.next_request = admit
    assert cluster.received(1, connection).startswith(b"-ERR internal error: nothing was done")
    assert clients.connections[connection].closing
    assert (len(logged), cluster.hosts[1].context.metrics.defects) == (1, 1)
    assert "one too far" in logged[0]
    assert cluster.call(1, ("SET", "a", 1)) == b"+OK\r\n"


def test_exception_in_a_local_handler_keeps_the_connection_open() -> None:
    cluster, logged = cluster_with_event_log()
    connection = cluster.connect(1)
    host = cluster.hosts[1]
    local_commands: Any = host.local_commands
    local_commands.handlers["echo"] = fails
    cluster.send(1, connection, ("ECHO", "a"), ("PING",))
    assert cluster.received(1, connection).endswith(b"+PONG\r\n")
    assert len(logged) == 1
