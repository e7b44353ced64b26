"""Every parser of HOST:PORT reads IPv6 alike."""

from collections.abc import Callable

import pytest

from comity.client.member import Member
from comity.client.topology import parse_address
from comity.parsing.addresses import host_in, join_address, with_brackets
from comity.parsing.urls import parse_url
from comity.server.listener import split_address


def from_url(address: str) -> tuple[str, int]:
    (found,) = parse_url(f"redis://{address}", ()).addresses
    assert found == with_brackets(address)
    return host_in(found), int(found.rpartition(":")[2])


PARSERS = [split_address, parse_address, from_url]


@pytest.mark.parametrize("parse", PARSERS)
@pytest.mark.parametrize(
    "host", ["::1", "::", "fd00::2", "::ffff:10.0.0.1", "fe80::1%eth0", "10.0.0.1", "db"]
)
def test_joined_address_is_split_again(parse: Callable[[str], tuple[str, int]], host: str) -> None:
    address = join_address(host, 7001)
    assert address.startswith("[") == (":" in host)
    assert address == Member(host, 7001).name == with_brackets(f"{host}:7001") == with_brackets(address)
    assert parse(address) == parse(f"{host}:7001") == (host, 7001)


@pytest.mark.parametrize("parse", PARSERS)
@pytest.mark.parametrize("text", ["::1", "fd00::2", "[::1:7001", "::1]:7001", "[::g]:7001", "a:b:7001"])
def test_malformed_ipv6_address_is_rejected(parse: Callable[[str], object], text: str) -> None:
    with pytest.raises(ValueError, match=r"in brackets, as in \[::1\]:7001"):
        parse(text)
