"""Desired keyspace state: the keyspace limit and aborted migrations."""

import msgspec
import pytest

from comity.formats.versions import FLOOR
from comity.keyspaces import migrations
from comity.keyspaces.catalogue import EMPTY, MAX_KEYSPACES, Catalogue, DesiredState, KeyspaceError
from comity.placement import WHOLE, Shards

DESIRED = DesiredState(replication="raft", level="linearizable", replicas=1)


def full() -> Catalogue:
    """Return a catalogue at the keyspace limit, with half of the keyspaces created and half pending."""
    catalogue = msgspec.structs.replace(EMPTY, format=FLOOR)
    half = MAX_KEYSPACES // 2
    placed = {f"there{number}": Shards(WHOLE, (b"",), (number,)) for number in range(half)}
    catalogue = msgspec.structs.replace(catalogue, shards=placed)
    for number in range(MAX_KEYSPACES - half):
        catalogue = migrations.with_desired_state(catalogue, f"wanted{number}", DESIRED)
    return catalogue


def test_pending_keyspaces_count_towards_limit() -> None:
    with pytest.raises(KeyspaceError, match="has reached the limit"):
        migrations.with_desired_state(full(), "one-more", DESIRED)


def test_keyspace_dropped_with_keys_kept_can_be_recreated_at_limit() -> None:
    catalogue = migrations.drop_keeping_keys(full(), "there1")
    assert not catalogue.has_keyspace("there1")
    assert "there1" in migrations.with_desired_state(catalogue, "there1", DESIRED).desired


@pytest.mark.slow
def test_only_latest_keyspace_errors_are_kept() -> None:
    catalogue = EMPTY
    for number in range(MAX_KEYSPACES + 5):
        name = f"k{number}"
        catalogue = migrations.abort(migrations.with_desired_state(catalogue, name, DESIRED), name, "why")
    assert len(catalogue.errors) == MAX_KEYSPACES
    assert f"k{MAX_KEYSPACES + 4}" in catalogue.errors


def test_aborting_migration_keeps_newer_desired_state() -> None:
    catalogue = migrations.with_desired_state(msgspec.structs.replace(EMPTY, format=FLOOR), "k", DESIRED)
    catalogue = migrations.begin(catalogue, "k", lambda _: [1], {})
    gone = msgspec.structs.replace(DESIRED, drop=True)
    catalogue = migrations.abort(migrations.with_desired_state(catalogue, "k", gone), "k", "why")
    assert catalogue.desired == {"k": gone}
    assert not catalogue.migrations
    assert not catalogue.errors
    assert not catalogue.keyspaces
