"""The ACL rules that need a newer format. An older node disables a user whose rules it cannot parse."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from comity.formats.versions import WITH_NEWER_ACL_RULES, WITH_SEARCH
from comity.security import users
from comity.store.command_table import TABLE
from comity.store.types.registry import TYPES

_COMMANDS_SINCE_FORMAT_9 = """comity.resetclock comity.scope delex delifeq digest hgetdel hgetex hsetex
increx msetex xackdel xdelex"""
COMMANDS_SINCE_FORMAT_9 = frozenset(_COMMANDS_SINCE_FORMAT_9.split())
"""The command and subcommand names that releases of format 8 reject in a rule."""

_FORMAT_BY_NAME = {
    **dict.fromkeys(COMMANDS_SINCE_FORMAT_9, WITH_NEWER_ACL_RULES),
    **{
        name.decode().lower(): entry.min_format
        for name, entry in TABLE.items()
        if entry.min_format > WITH_NEWER_ACL_RULES
    },
    **{
        f"@{group.acl_category}": each.kind.min_format
        for each in TYPES
        for group in each.groups
        if each.kind and each.kind.min_format > WITH_NEWER_ACL_RULES
    },
    "@search": WITH_SEARCH,
}


def rule_needing_upgrade(rules_of_users: Iterable[bytes], cluster_format: int) -> str:
    """Describe the first of these users' rules that needs a format above `cluster_format`, or return ""."""
    for rules in rules_of_users:
        with suppress(users.RuleError):
            user = users.read(rules)
            if cluster_format < WITH_NEWER_ACL_RULES and users.restricts_databases(user):
                return "a rule on databases"
            for selector in (user.root, *user.selectors):
                for rule in selector.commands:
                    name = rule[1:].partition("|")[0]
                    if cluster_format < _FORMAT_BY_NAME.get(name, 0):
                        return f"a rule on '{name}'"
    return ""
