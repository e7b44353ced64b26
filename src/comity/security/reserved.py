"""The rule for reserved keyspaces, which hold etcd's stores.

Only the REV commands reach one, and only for an administrator or through a key pattern that names it. The
rule is part of every user's permissions. So it holds wherever those do: in transactions and scripts, for
notifications and feeds, and in features that have never heard of it. Listings and counts name no key, and
leave these keyspaces out by their routing; see `RoutingTable.listed_groups`.
"""

from collections.abc import Collection
from operator import methodcaller

from msgspec.structs import replace

from comity.formats import phrases
from comity.formats.keyspace_names import STORE_SUFFIX, key_prefix, store_key
from comity.security.databases import may_write_to_first_database, writes_keyspace
from comity.security.rights import KEY, Denial, KeyAccesses, Permissions, key_accesses_of
from comity.security.users import READS, WRITES, Selector, User
from comity.store.command import Command
from comity.store.command_table import TABLE, nested_command
from comity.store.leaderless.scan import keyspace_of
from comity.store.state.probe_keys import SUFFIX, is_probe_key

_WITHOUT_KEYS = frozenset({b"KEYS", b"SCAN", b"KEYSPACE", b"COMITY.CHANGES", b"CLIENT", b"COMITY.AT"})
"""The commands that can reach a keyspace although none of their words begins with its prefix."""
_ONLY_REV = f"NOPERM the keyspace '%s' {phrases.HOLDS_STORE}, which only etcd's API and REV.* reach"
_NOT_NAMED = f"NOPERM the keyspace '%s' {phrases.HOLDS_STORE}, which needs a rule that names it, as in ~%s"


def permissions_of(name: bytes, user: User, reserved: Collection[str]) -> Permissions:
    """Return a user's permissions in a cluster with these reserved keyspaces."""
    return PermissionsBesideStores(name, user, reserved) if reserved else Permissions(name, user)


class PermissionsBesideStores(Permissions):
    """Permissions in a cluster that has reserved keyspaces. Any other cluster pays nothing for the rule.

    With `is_copying`, the user's other commands reach its stores too, as a restore or a standby needs.
    """

    __slots__ = ("_allowed", "_inside", "_is_copying", "_is_inside", "_keyspaces", "_store_keys")

    def __init__(self, name: bytes, user: User, keyspaces: Collection[str], is_copying: bool = False) -> None:
        super().__init__(name, user)
        self.needs_checks = True
        self._keyspaces, self._is_copying = keyspaces, is_copying
        prefixes = tuple(map(key_prefix, keyspaces))
        self._is_inside = methodcaller("startswith", prefixes)
        self._store_keys = frozenset(map(store_key, keyspaces))
        self._inside = Permissions(name, user if _is_administrator(user) else _naming(user, prefixes))
        """The permissions that count within the reserved keyspaces."""
        self._allowed: set[tuple[bytes, bytes]] = set()
        """A cache of the REV commands that the user may run in database 0, each with its store's key."""
        self.unreadable_prefixes = tuple(
            prefix
            for prefix, keyspace in zip(prefixes, keyspaces, strict=True)
            if not self._inside.may_read(store_key(keyspace))
        )

    def for_copying(self) -> Permissions:
        """See `Permissions`."""
        return PermissionsBesideStores(self.name, self.user, self._keyspaces, is_copying=True)

    def may_replace(self, key: bytes) -> bool:
        """See `may_replace_store`."""
        return self._is_copying and not self.denial(TABLE[b"REV.LOAD"], [b"REV.LOAD", key, b"BEGIN"])

    def is_cached_as_allowed(self, args: list[bytes]) -> bool:
        """See `Permissions`."""
        is_outside = args[0].upper() not in _WITHOUT_KEYS and not any(map(self._is_inside, args))
        return is_outside and (self.unrestricted or super().is_cached_as_allowed(args))

    def allows_key(self, key: bytes, database: int) -> bool:
        """See `Permissions`."""
        if not database and self._is_inside(key):
            return self._inside.may_read(key)
        return super().allows_key(key, database)

    def denial(self, command: Command, args: list[bytes], database: int = 0) -> Denial | None:
        """See `Permissions`, which passes the command in a CLIENT ONCE or COMITY.AT to this method too."""
        if command.name not in _WITHOUT_KEYS and not any(map(self._is_inside, args)):
            return None if self.unrestricted else super().denial(command, args, database)
        if not database and len(args) > 1 and (command.name, args[1]) in self._allowed:
            return None
        if (denied := super().denial(command, args, database)) or nested_command(args):
            return denied
        if not (accesses := self._accesses(command, args, database)):
            return None
        denied = self._store_denial(command, args, database, accesses)
        if denied is None and command.group == "revmap" and args[1] in self._store_keys:
            self._allowed.add((command.name, args[1]))
        return denied

    def _accesses(self, command: Command, args: list[bytes], database: int) -> KeyAccesses:
        """Return what a command does in reserved keyspaces. One that names a keyspace names its store."""
        if command.name in (b"KEYS", b"SCAN") and not database and len(args) > 1:
            named, does = keyspace_of(args) or b"", 0
        elif command.name == b"COMITY.CHANGES" and len(args) > 1:
            named, does = args[1], READS
        elif writes_keyspace(command, args):
            named, does = args[2], WRITES
        else:
            found = key_accesses_of(command, args)
            if database:  # Only database 0 has named keyspaces.
                found = found[-1:] if may_write_to_first_database(command, args) else []
            return [(key, does) for key, does in found if self._is_inside(key)]
        key = named + STORE_SUFFIX
        return [(key, does)] if key in self._store_keys else []

    def _store_denial(
        self, command: Command, args: list[bytes], database: int, accesses: KeyAccesses
    ) -> Denial | None:
        """A script may name a store, because each of its calls is checked. comity's own hidden keys, such as
        the list of fronts, are no part of one.
        """
        is_made_for_stores = (
            command.group == "revmap"
            or "script" in command.flags
            or command.name in (b"KEYSPACE", b"COMITY.CHANGES")
        )
        for key, _ in accesses:
            if not (is_made_for_stores or self._is_copying or is_probe_key(key)):
                return Denial(KEY, key, _ONLY_REV % _keyspace(key))
        if self._inside.allows(command, args, database, accesses):
            return None
        key = accesses[0][0]
        return Denial(KEY, key, _NOT_NAMED % (_keyspace(key), store_key(_keyspace(key)).decode()))


def loses_access(rights: Permissions, keyspace: str) -> bool:
    """Return whether a user can send a REV command to a keyspace's store, but not once that is reserved."""
    after, key = PermissionsBesideStores(rights.name, rights.user, [keyspace]), store_key(keyspace)
    calls = [
        (command, [name, key, *[b"0"] * abs(command.arity)])
        for name, command in TABLE.items()
        if command.group == "revmap"
    ]
    return rights.user.enabled and any(not rights.denial(*each) and after.denial(*each) for each in calls)


def may_replace_store(rights: Permissions | None, keyspace: str) -> bool:
    """Return whether a connection has sent REV.COPYING, and its user may write a keyspace's store."""
    return isinstance(rights, PermissionsBesideStores) and rights.may_replace(store_key(keyspace))


def _keyspace(key: bytes) -> str:
    return key.partition(b":")[0].decode()


def _is_administrator(user: User) -> bool:
    """Return whether a user could give itself any rule."""
    return any("acl|setuser" in each.allowed_commands() for each in (user.root, *user.selectors))


def _naming(user: User, prefixes: tuple[bytes, ...]) -> User:
    """Return a user with only the key patterns that name a reserved keyspace, or the probe's keys."""

    def narrowed(selector: Selector) -> Selector:
        keys = [each for each in selector.keys if each[1].startswith(prefixes) or each[1].endswith(SUFFIX)]
        return replace(selector, all_keys=False, keys=tuple(keys))

    return replace(user, root=narrowed(user.root), selectors=tuple(map(narrowed, user.selectors)))
