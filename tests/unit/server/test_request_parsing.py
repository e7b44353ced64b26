"""Parsing of host:port addresses and of membership requests to the admin port."""

import errno
import socket
from typing import Any

import pytest

from comity.ops.doctor.machine import check_ports
from comity.replica import (
    AddMember,
    Member,
    Operation,
    PromoteMember,
    RemoveMember,
    ReplaceMembers,
    TransferLeadership,
)
from comity.server.admin.routes import _parse_member_operation
from comity.server.errors import AddressError
from comity.server.listener import bind, split_address


@pytest.mark.parametrize(
    ("text", "address"),
    [("a:1", ("a", 1)), ("[::1]:65535", ("::1", 65535)), ("10.0.0.1:6379", ("10.0.0.1", 6379))],
)
def test_valid_address_is_split(text: str, address: tuple[str, int]) -> None:
    assert split_address(text) == address


@pytest.mark.parametrize("text", ["", "a", "a:", "a:x", "a:0", "a:65536", "a:-1", "7001"])
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not host:port"):
        split_address(text)


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (OSError(errno.EADDRINUSE, "failed"), "stop the process"),
        (OSError(errno.EADDRNOTAVAIL, "failed"), "this host does not have that address"),
        (OSError(errno.EACCES, "failed"), "may not use that port"),
        (socket.gaierror(socket.EAI_NONAME, "failed"), "cannot resolve"),
    ],
)
def test_advice_for_a_bind_error_fits_its_cause(monkeypatch, error: OSError, advice: str) -> None:
    def fail(*_, **__):
        raise error

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises(AddressError) as caught:
        bind("10.0.0.1:6479", "peer", "--peer")
    for text in (str(caught.value), str(*check_ports(["10.0.0.1:6479"]))):
        assert advice in text
        assert ("stop the process" in text) == (error.errno == errno.EADDRINUSE)


def test_bind_error_names_the_port() -> None:
    (holder,) = bind("127.0.0.1:0", "Redis", "--redis")
    with holder:
        port = holder.getsockname()[1]
        with pytest.raises(
            AddressError, match=rf"cannot listen on the peer port 127.0.0.1:{port}: Address already"
        ):
            bind(f"127.0.0.1:{port}", "peer", "--peer")


@pytest.mark.parametrize(
    ("body", "operation"),
    [
        ({"action": "add", "node": 4, "peer": "a:1", "redis": "b:2"}, AddMember(Member(4, "a:1", "b:2"))),
        ({"action": "add", "node": "4", "peer": "a:1"}, AddMember(Member(4, "a:1", ""))),
        ({"action": "promote", "node": 4}, PromoteMember(4)),
        ({"action": "remove", "node": 4}, RemoveMember(4)),
        ({"action": "replace", "voters": [3, 1, "2"]}, ReplaceMembers((1, 2, 3))),
        ({"action": "transfer"}, TransferLeadership(0)),
        ({"action": "transfer", "node": 2}, TransferLeadership(2)),
    ],
)
def test_membership_request_is_parsed(body: dict[str, Any], operation: Operation) -> None:
    assert _parse_member_operation(body) == operation


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"action": "destroy"},
        {"action": "add", "node": 4},
        {"action": "add", "node": 4, "peer": "nowhere"},
        {"action": "add", "node": 0, "peer": "a:1"},
        {"action": "promote"},
        {"action": "remove", "node": "x"},
        {"action": "replace", "voters": 5},
    ],
)
def test_invalid_membership_request_is_rejected(body: dict[str, Any]) -> None:
    with pytest.raises((KeyError, ValueError, TypeError)):
        _parse_member_operation(body)
