"""The user that the manual creates for a front may do what the one of `comity deploy` may."""

import shlex

from tests.support.runbooks import BY_HAND, blocks

from comity.ops.deploy.fronts import RULES
from comity.security.users import User, apply_rules, keeps_permissions


def test_manual_gives_a_front_exactly_the_permissions_that_deploy_does():
    words = shlex.split(blocks(BY_HAND, "etcd fronts", "sh")[0].replace("\\\n", ""))
    printed = words[words.index(">PASSWORD") + 1 :]
    deployed, by_hand = (apply_rules(User(), [each.encode() for each in rules]) for rules in (RULES, printed))
    assert keeps_permissions(deployed, by_hand)
    assert keeps_permissions(by_hand, deployed)
