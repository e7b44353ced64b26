"""Creates replicated objects in format 1, which comity opens and upgrades, but does not create."""

from unittest import mock

from comity.blocks import ReplicatedObject
from comity.blocks.replicated import handle
from comity.blocks.replicated.protocol.entries import Snapshot


def copy_of(*arguments, format=2, **options):  # noqa: A002
    """A `ReplicatedObject`. If the object does not exist, its first entry has this format."""
    if format == 2:
        return ReplicatedObject(*arguments, **options)
    with mock.patch.object(handle, "State", lambda index, state, *_: Snapshot(index, state, {})):
        return ReplicatedObject(*arguments, **options)
