"""The ACL rules that need cluster format 9. An older node disables a user whose rules it cannot parse."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from comity.security import users

_COMMANDS_SINCE_FORMAT_9 = """comity.resetclock comity.scope delex delifeq digest hgetdel hgetex hsetex
increx msetex xackdel xdelex"""
COMMANDS_SINCE_FORMAT_9 = frozenset(_COMMANDS_SINCE_FORMAT_9.split())
"""The command and subcommand names that releases of format 8 reject in a rule."""


def rule_needing_format_9(rules_of_users: Iterable[bytes]) -> str:
    """Describe the first of these users' rules that needs format 9, or return "" if there is none."""
    for rules in rules_of_users:
        with suppress(users.RuleError):
            user = users.read(rules)
            if users.restricts_databases(user):
                return "a rule on databases"
            for selector in (user.root, *user.selectors):
                for rule in selector.commands:
                    if not COMMANDS_SINCE_FORMAT_9.isdisjoint((rule[1:], rule[1:].partition("|")[0])):
                        return f"a rule on '{rule[1:].partition('|')[0]}'"
    return ""
