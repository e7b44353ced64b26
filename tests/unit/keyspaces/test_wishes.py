"""How many keyspaces can be wanted, and what becomes of those that cannot be."""

from __future__ import annotations

import msgspec
import pytest

from comity.formats.versions import WITH_SHARDS
from comity.keyspaces import migrations
from comity.keyspaces.catalogue import EMPTY, MAX_KEYSPACES, Catalogue, DesiredState, KeyspaceError
from comity.placement import WHOLE, Shards

WANTED = DesiredState(replication="raft", level="linearizable", replicas=1)


def full() -> Catalogue:
    """Half of the keyspaces are there, the others are yet to be."""
    catalogue = msgspec.structs.replace(EMPTY, format=WITH_SHARDS)
    half = MAX_KEYSPACES // 2
    placed = {f"there{number}": Shards(WHOLE, (b"",), (number,)) for number in range(half)}
    catalogue = msgspec.structs.replace(catalogue, shards=placed)
    for number in range(MAX_KEYSPACES - half):
        catalogue = migrations.with_desired_state(catalogue, f"wanted{number}", WANTED)
    return catalogue


def test_keyspaces_that_are_yet_to_be_count_as_those_that_are_there() -> None:
    with pytest.raises(KeyspaceError, match="has reached the limit"):
        migrations.with_desired_state(full(), "one-more", WANTED)


def test_a_keyspace_whose_keys_were_kept_can_be_created_again_at_the_limit() -> None:
    catalogue = migrations.drop_keeping_keys(full(), "there1")
    assert not catalogue.has("there1")
    assert "there1" in migrations.with_desired_state(catalogue, "there1", WANTED).desired


def test_of_keyspaces_that_cannot_be_only_the_last_are_remembered() -> None:
    catalogue = EMPTY
    for number in range(MAX_KEYSPACES + 5):
        name = f"k{number}"
        catalogue = migrations.abort(migrations.with_desired_state(catalogue, name, WANTED), name, "why")
    assert len(catalogue.errors) == MAX_KEYSPACES
    assert f"k{MAX_KEYSPACES + 4}" in catalogue.errors


def test_what_is_wanted_by_now_stays_where_what_was_wanted_before_cannot_be() -> None:
    catalogue = migrations.with_desired_state(msgspec.structs.replace(EMPTY, format=WITH_SHARDS), "k", WANTED)
    catalogue = migrations.begin(catalogue, "k", lambda _: [1], {})
    gone = msgspec.structs.replace(WANTED, drop=True)
    catalogue = migrations.abort(migrations.with_desired_state(catalogue, "k", gone), "k", "why")
    assert catalogue.desired == {"k": gone}
    assert not catalogue.migrations
    assert not catalogue.errors
    assert not catalogue.keyspaces
