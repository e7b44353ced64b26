"""`tcp-keepalive` reaches the sockets of new and of connected clients."""

import socket
from unittest.mock import Mock

import pytest
from tests.support.memory_client import OK, Client, started

from comity.server.clients import Client as Protocol
from comity.server.clients import ClientPort

pytestmark = pytest.mark.no_processes

IDLE_OPTION = getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE


def test_setting_applies_to_every_socket():
    cluster = started(1)
    admin, port = Client(cluster), ClientPort(Mock(host=cluster.hosts[1]))

    def connect(opened):
        facts = {"socket": opened, "peername": ("127.0.0.1", 1)}
        transport = Mock(get_extra_info=facts.get, is_closing=lambda: False)
        Protocol(port, opened.fileno(), False).connection_made(transport)

    with socket.socket() as old, socket.socket() as new:
        connect(old)
        assert old.getsockopt(socket.IPPROTO_TCP, IDLE_OPTION) == 300
        assert admin("CONFIG SET tcp-keepalive 60") == OK
        connect(new)
        assert [each.getsockopt(socket.IPPROTO_TCP, IDLE_OPTION) for each in (old, new)] == [60, 60]
        assert old.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert admin("CONFIG SET tcp-keepalive 0") == OK
        assert not old.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
