"""Finds out what keyspaces hold, in order to reserve those of etcd's stores.

Format 17 has no mark for a store, so only a keyspace's keys show that it is one. An upgrade looks at them
before it is finalized, and names what the reservation would break.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from comity.formats import resp
from comity.formats.keyspace_names import store_key
from comity.formats.reply_arrays import texts_in
from comity.formats.versions import WITH_GUARDED_STORES
from comity.keyspaces import spared, stores
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.front_roster import roster_key
from comity.keyspaces.write_state import state_of as write_state_of
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.router import KeyRouter
from comity.security.reserved import loses_access
from comity.security.rights import Permissions


class Contents(NamedTuple):
    """What a keyspace holds."""

    is_store: bool
    other_keys: int
    old_fronts: tuple[str, ...]
    """The URLs of its running fronts of format 17."""


Found = dict[str, Contents]
"""By keyspace."""


def survey(router: KeyRouter, name: str, done: Callable[[Contents | bytes], None]) -> None:
    """Pass what a keyspace holds to `done`, or the error reply if that is unknown now."""
    table, key = router.tables[0], store_key(name)
    groups = table.owners.get(name.encode(), router.unknown_placeholder).groups
    if router.has_leftover_keys(groups) or any(each.frozen or each.closed_reason for each in groups):
        done(resp.error(f"TRYAGAIN the keys of keyspace '{name}' are moving: nothing was done; try again"))
        return
    reads = [
        (table.route_key(key), [b"REV.INFO", key]),
        *((table.route_key(each), [b"HKEYS", each]) for each in (stores.fronts_key(name), roster_key(name))),
        *((group, [b"DBSIZE"]) for group in groups),
    ]
    replies: dict[int, bytes] = {}

    def on_reply(position: int, batch: list[bytes]) -> None:
        replies[position] = batch[0]
        if len(replies) == len(reads):
            done(_contents_of([replies[each] for each in range(len(reads))]))

    for position, (group, words) in enumerate(reads):
        submit_or_fail(group, [words], partial(on_reply, position))


def _contents_of(replies: list[bytes]) -> Contents | bytes:
    if replies[0].startswith((b"-WRONGTYPE", b"-REVLOADING")):
        has_map, is_opened, replies = replies[0].startswith(b"-REVLOADING"), False, [resp.OK, *replies[1:]]
    elif replies[0][:1] != b"-":
        info = texts_in(replies[0])
        has_map, is_opened = bool(int(info[0])), bool(info[7])
    if error := next((each for each in replies if each[:1] == b"-"), b""):
        return error
    other_keys = sum(int(each[1:]) for each in replies[3:]) - has_map
    unlisted = {*texts_in(replies[1])} - {*texts_in(replies[2])}  # Only newer fronts join the roster.
    old_fronts = tuple(sorted(url.decode(errors="replace") for url in unlisted))
    # No front may have opened a store yet that was imported or restored.
    return Contents(is_opened or (has_map and not other_keys), other_keys, old_fronts)


@dataclass(eq=False)
class UnreservedStores:
    """The stores of a cluster whose format cannot reserve them yet."""

    router: KeyRouter
    found: Found = field(default_factory=dict)
    """The latest result for each keyspace that could be one."""
    _is_running: bool = False

    def may_exist(self, catalogue: Catalogue) -> bool:
        """Return whether any keyspace could be one."""
        return bool(_candidates(catalogue))

    def refresh(self, catalogue: Catalogue, done: Callable[[bytes], None]) -> None:
        """Survey the keyspaces again, and pass the first error reply to `done`, or b""."""
        names = _candidates(catalogue)
        pending, found, errors = set(names), Found(), []

        def on_result(name: str, result: Contents | bytes) -> None:
            pending.remove(name)
            if isinstance(result, bytes):
                errors.append(result)
            else:
                found[name] = result
            if not pending:
                self.found = found
                done(errors[0] if errors else b"")

        for name in names:
            survey(self.router, name, partial(on_result, name))
        if not names:
            done(b"")

    def tick(self, catalogue: Catalogue) -> None:
        """Start a survey, unless the previous one is still under way."""

        def done(_: bytes) -> None:
            self._is_running = False

        if not self._is_running:
            self._is_running = True
            self.refresh(catalogue, done)

    def with_marks(self, catalogue: Catalogue) -> Catalogue:
        """Return the catalogue in which the stores that were found are reserved."""
        for name in _candidates(catalogue):
            if name in self.found and self.found[name].is_store:
                catalogue = spared.with_mark(catalogue, name, spared.RESERVED)
        return catalogue

    def obstacle(self, catalogue: Catalogue, users: Mapping[bytes, Permissions]) -> str:
        """Return all that should happen before the stores are reserved, or ""."""
        reasons = []
        for name in _candidates(catalogue):
            if (contents := self.found.get(name)) is None:
                reasons.append(f"keyspace {name} to answer whether it holds an etcd store")
            elif contents.is_store:
                reasons += _obstacles_of(name, contents, users)
        return ", and for ".join(reasons)


def _candidates(catalogue: Catalogue) -> list[str]:
    """A standby gets the marks from its primary, whose follower may not know them yet."""
    if catalogue.format >= WITH_GUARDED_STORES or write_state_of(catalogue).follower:
        return []
    return [name for name in sorted(catalogue.shard_maps()) if stores.may_be_store(catalogue, name)]


def _obstacles_of(name: str, contents: Contents, users: Mapping[bytes, Permissions]) -> list[str]:
    reasons = [f"the etcd front {url} to run the new release" for url in contents.old_fronts]
    if losers := [user for user in sorted(users) if loses_access(users[user], name)]:
        shown = ", ".join(each.decode(errors="backslashreplace") for each in losers)
        reasons.append(
            f"the users who would lose the etcd store {name} ({shown}) to get the selector "
            f"(~{store_key(name).decode()} +@revmap), or -@revmap if they do not need it"
        )
    if contents.other_keys:
        reasons.append(f"the other keys in the etcd store's keyspace {name} to be renamed or deleted")
    return reasons
