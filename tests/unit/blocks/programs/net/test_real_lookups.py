"""No simulated name reaches the real resolver. AI_NUMERICHOST keeps a broken guard from asking it."""

import _socket
import importlib
import socket
import sys

import pytest

from comity.blocks import SimulatedCluster
from comity.blocks.programs.net.real_lookups import guard


def look_up(name):
    with pytest.raises(socket.gaierror) as caught:
        socket.getaddrinfo(name, 80, flags=socket.AI_NUMERICHOST)
    return "simulated host" in str(caught.value)


def test_each_function_and_method_that_resolves_a_name_is_guarded():
    class Hosts:
        def has_name(self, name):
            return name == "127.0.0.1"

    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        host, _ = address = own.getsockname()
        calls = [
            (socket.getaddrinfo, host.encode(), 80),
            (socket.getnameinfo, address, 0),
            *((each, host) for each in (socket.gethostbyname, socket.gethostbyname_ex, socket.gethostbyaddr)),
            *((each, address) for each in (own.bind, own.connect, own.connect_ex)),
            (own.sendto, b"", address),
            (own.sendmsg, [b""], [], 0, address),
        ]
        guard(hosts := Hosts())
        try:
            for call, *args in calls:
                with pytest.raises(socket.gaierror, match="simulated host"):
                    call(*args)
        finally:
            del hosts
        own.connect(address)


def test_name_is_guarded_on_a_real_thread_in_an_import_and_after_the_run(tmp_path, monkeypatch):
    async def main():
        await cluster.start(lambda: None, name="Shop")
        with pytest.raises(socket.gaierror, match="is not an IPv4"):  # The simulation's own answer.
            _socket.getaddrinfo("node1", 80, flags=socket.AI_NUMERICHOST)
        assert importlib.import_module("looking").IS_GUARDED

    (tmp_path / "looking.py").write_text(
        f"from {__name__} import look_up\nfrom concurrent.futures import ThreadPoolExecutor\n"
        "with ThreadPoolExecutor() as pool:\n"
        "    IS_GUARDED = look_up('node1') and pool.submit(look_up, 'shop.').result()"
    )
    monkeypatch.syspath_prepend(tmp_path)
    cluster = SimulatedCluster(1)
    try:
        cluster.run_async(main())
    finally:
        sys.modules.pop("looking", None)
    assert look_up("node1")
    assert not look_up("shop")
