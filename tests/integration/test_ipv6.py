"""Real nodes on IPv6 addresses."""

import asyncio
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.local_cluster import free_base

import comity
from comity.server.listener import bind


def test_ipv6_wildcard_accepts_both_families_without_mapped_addresses() -> None:
    listeners = {each.family: each for each in bind("[::]:0", "Redis", "--redis")}
    for family, host in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
        with listeners[family] as listener, socket.create_connection((host, listener.getsockname()[1])):
            listener.settimeout(10)
            accepted, remote = listener.accept()
            accepted.close()
            assert remote[0] == host


async def get_asynchronously(url: str, authority: str) -> object:
    async with comity.AsyncClient.from_url(url, ssl_ca_certs=authority, ssl_check_hostname=True) as client:
        value = await client.get("key")
        assert client.caller.commands.table_loaded, "discovery logs in over TLS too"
        return value


@pytest.mark.slow
def test_secure_cluster_on_ipv6_serves_the_client_and_the_command_line(tmp_path: Path) -> None:
    command, port = [sys.executable, "-m", "comity"], free_base()
    options = ["--host", "::1", "--base-port", str(port), "--nodes", "2", "--data", str(tmp_path / "data")]
    with subprocess.Popen(
        [*command, "up", "--secure", *options], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as cluster:
        try:
            assert cluster.stdout is not None
            printed = ""
            while not (line := cluster.stdout.readline()).startswith("ready"):
                assert line, printed
                printed += line
            assert f"-h ::1 -p {port}" in printed
            assert f"https://[::1]:{port + 200}" in printed
            ((authority, url),) = re.findall(r"COMITY_CA=(\S+) COMITY_URL='(\S+)'", printed)
            with comity.Client.from_url(f"{url},[::1]:{port + 1}", ssl_ca_certs=authority) as client:
                assert client.set("key", "value")
                assert all(each["addr"].startswith("[::1]:") for each in client.client_list())
            assert asyncio.run(get_asynchronously(url, authority)) == b"value"
            environment = os.environ | {"COMITY_CA": authority, "COMITY_URL": url}
            status = subprocess.check_output([*command, "status"], env=environment, text=True)
            assert f"[::1]:{port + 1}" in status
        finally:
            cluster.terminate()
