"""The ACL rules that wait for an upgrade, because a node disables a user whose rules it cannot parse."""

from collections.abc import Iterable
from contextlib import suppress

from comity.formats.versions import WITH_GUARDED_STORES
from comity.security import users
from comity.store.command_table import TABLE
from comity.store.types.registry import TYPES

_FORMAT_BY_NAME = {
    **{name.decode().lower(): entry.min_format for name, entry in TABLE.items()},
    **{
        f"@{group.acl_category}": each.kind.min_format for each in TYPES if each.kind for group in each.groups
    },
    # Nodes accept these commands at once, but one of the last release would not know their names.
    **dict.fromkeys(users.VARIANT_OF.values(), WITH_GUARDED_STORES),
}


def rule_needing_upgrade(rules_of_users: Iterable[bytes], cluster_format: int) -> str:
    """Describe the first of these users' rules that needs a format above `cluster_format`, or return ""."""
    for rules in rules_of_users:
        with suppress(users.RuleError):
            user = users.read(rules)
            for selector in (user.root, *user.selectors):
                for rule in selector.commands:
                    for name in (rule[1:].partition("|")[0], rule[1:]):
                        if cluster_format < _FORMAT_BY_NAME.get(name, 0):
                            return f"a rule on '{name}'"
    return ""
