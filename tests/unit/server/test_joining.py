"""The cluster key that a node starts with, and the advice for a wrong data directory."""

import asyncio
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.formats.handshake import Challenge, encode_challenge
from comity.node.control.join_tokens import key_id, new_token
from comity.server import joining
from comity.server.config import ServerConfig
from comity.server.disk.datadir import SCRATCH_PREFIX, DataDirectory
from comity.server.errors import DataDirectoryError, SettingsError
from comity.server.joining import choose_cluster_key, remember_choice
from comity.server.peers.cluster_key import ClusterKeyFile

OLD_KEY, NEW_KEY = "a" * 64, "b" * 64


def start(directory: Path, generated_key: str) -> ClusterKeyFile:
    """Open a node's key and directory as a start does, with a token of a cluster that has this key."""
    (directory / "cluster.key").write_text(OLD_KEY)
    settings = ServerConfig(
        data=str(directory / "data"), secrets=str(directory), invitation=new_token(b"x" * 16, generated_key)
    )
    secret = asyncio.run(choose_cluster_key(settings, None))
    DataDirectory(settings.data, settings.cluster, settings.node).close()
    secret.use_directory(settings.data)
    remember_choice(settings, secret)
    return secret


@pytest.mark.parametrize("generated_key", ["", OLD_KEY])
def test_node_keeps_the_key_in_its_secrets_unless_the_token_names_another(
    tmp_path: Path, generated_key: str
) -> None:
    assert [start(tmp_path, generated_key).text for _ in range(2)] == [OLD_KEY, OLD_KEY]


def test_node_awaits_the_new_key_across_a_restart_and_then_keeps_it(tmp_path: Path) -> None:
    assert start(tmp_path, NEW_KEY).text == ""
    secret = start(tmp_path, NEW_KEY)
    assert (secret.text, secret.is_from_settings) == ("", False)
    secret.write(NEW_KEY)
    assert start(tmp_path, NEW_KEY).text == NEW_KEY


def test_node_awaits_the_new_key_after_a_first_start_that_wrote_only_its_identity(tmp_path: Path) -> None:
    DataDirectory(str(tmp_path / "data"), "comity", 1).close()
    assert start(tmp_path, NEW_KEY).text == ""


def test_old_directory_cannot_join_with_a_token_of_the_restored_cluster(tmp_path: Path) -> None:
    start(tmp_path, "")
    (tmp_path / "data" / "wal" / f"{1:020}.wal").touch()
    with pytest.raises(DataDirectoryError, match="join token belong to different clusters"):
        start(tmp_path, NEW_KEY)
    assert start(tmp_path, "").text == OLD_KEY


def test_parent_of_a_restored_directory_names_the_right_one(tmp_path: Path) -> None:
    DataDirectory(str(tmp_path / "node-1"), "comity", 1).close()
    with pytest.raises(DataDirectoryError) as raised:
        DataDirectory(str(tmp_path), "comity", 1)
    assert raised.value.remedy.endswith(f"--data {tmp_path / 'node-1'}")


def test_node_does_not_start_on_an_unfinished_restore(tmp_path: Path) -> None:
    (tmp_path / f"{SCRATCH_PREFIX}x").mkdir()
    with pytest.raises(DataDirectoryError, match="a restore into it is running or was interrupted"):
        DataDirectory(str(tmp_path), "comity", 1)


@pytest.mark.slow
def test_member_of_another_cluster_is_found_although_the_lookup_exceeds_the_timeout(tmp_path, monkeypatch):
    (tmp_path / "cluster.key").write_text(OLD_KEY)
    look_up = socket.getaddrinfo

    def slow_lookup(host, *args, **options):
        if host == "restored.invalid":
            time.sleep(1.2 * joining.PROBE_TIMEOUT_S)
        return look_up("127.0.0.1", *args, **options)

    async def answer(reader, writer):
        await reader.read(1)
        writer.write(encode_challenge(Challenge(node=1, nonce=bytes(16), keyed=True, key_id=key_id(NEW_KEY))))
        writer.close()

    async def start_node():
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            members = f"1=restored.invalid:{port}/restored.invalid:1,2=127.0.0.1:2/127.0.0.1:3"
            settings = ServerConfig(
                node=2, data=str(tmp_path / "data"), secrets=str(tmp_path), members=members
            )
            await choose_cluster_key(
                settings, SimpleNamespace(outgoing_context=None, verify_node=lambda *_: "")
            )

    monkeypatch.setattr(socket, "getaddrinfo", slow_lookup)
    with pytest.raises(SettingsError, match="already runs a cluster"):
        asyncio.run(start_node())
