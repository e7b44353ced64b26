"""A file that is renamed into place survives a power cut only if its directory is fsynced afterwards."""

import base64
import os

import pytest

from comity.server.encryption import KEYS_FILE, DataKeys
from comity.system.files import replace_file


@pytest.fixture
def synced_listings(tmp_path, monkeypatch):
    """The names in `tmp_path` at each fsync of that directory."""
    listings, fsync = [], os.fsync

    def record(descriptor):
        if os.path.samestat(os.fstat(descriptor), tmp_path.stat()):
            listings.append(os.listdir(tmp_path))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    return listings


def test_new_data_keys_are_durable(tmp_path, monkeypatch, synced_listings):
    monkeypatch.setenv("MASTER_KEY", base64.b64encode(bytes(range(32))).decode())
    DataKeys(str(tmp_path), "env:MASTER_KEY", created=True)
    assert synced_listings == [[KEYS_FILE]]


def test_private_file_is_durable(tmp_path, synced_listings):
    replace_file(tmp_path / "ca.key", b"secret")
    assert synced_listings == [["ca.key"]]
