"""The message with which the initial members of a new cluster meet, see `control.formation`."""

import msgspec

KIND_FORMATION = 241
"""A `FormationNotice`. A new node sends it to the other initial members, and they answer."""


class FormationNotice(msgspec.Struct, frozen=True, array_like=True):
    """Whether the sender is new, and with which nodes it would form a cluster or has formed one."""

    initial_members: list[int]
    """The sorted IDs of the sender's initial members if it is new, and otherwise empty."""
    directories: dict[int, str]
    """The names of the members' data directories, if the sender's cluster has formed."""
