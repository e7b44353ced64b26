"""ACL CAT lists what a rule with the category allows."""

import pytest
from tests.support.memory_client import Client, started


@pytest.mark.parametrize(
    ("category", "names"),
    [
        ("stream", b"xadd xinfo|consumers xinfo|groups xinfo|help xinfo|stream xgroup|create"),
        ("read", b"get xinfo|stream object|encoding memory|usage"),
        ("write", b"set xgroup|setid"),
        ("keyspace", b"del object|freq"),
    ],
)
def test_category_lists_subcommands(category, names):
    listed = Client(started(1))(f"ACL CAT {category}")
    assert set(names.split()) <= set(listed)
    assert len(listed) == len(set(listed))
    assert b"client|kill" not in listed
