"""The keyspaces that an index reaches."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.indexes import keyspaces_reached
from comity.store.search.create_syntax import parse_definition


@pytest.mark.slow
@given(
    st.sets(st.text("ab:", max_size=4), min_size=1, max_size=4),
    st.sets(st.text("ab", min_size=1, max_size=3)),
)
def test_reached_keyspaces_match_a_comparison_of_every_prefix_with_every_name(prefixes, named):
    words = ["FT.CREATE", "i", "PREFIX", str(len(prefixes)), *prefixes, "SCHEMA", "n", "TAG"]
    definition = parse_definition(0, [word.encode() for word in words])
    expected = set()
    for prefix in prefixes:
        if not any(prefix.startswith(f"{name}:") for name in named):
            expected.add(("default", prefix))
        for name in named:
            if prefix.startswith(f"{name}:") or f"{name}:".startswith(prefix):
                expected.add((name, max(prefix, f"{name}:")))
    catalogue = Catalogue(indexes={"default": (definition,), ":db1": (definition,)})
    (_, reached), (_, in_database) = keyspaces_reached(catalogue, named)
    assert {(name, each.decode()) for name, own in reached.items() for each in own} == expected
    assert in_database == {":db1": list(definition.prefixes)}
