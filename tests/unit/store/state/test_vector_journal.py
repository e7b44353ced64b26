"""The versions that views of a vector field get."""

from comity.store.state.vector_cache import VectorJournal


def test_view_of_a_view_keeps_its_version_and_the_later_changes():
    journal = VectorJournal()
    first = journal.view()
    version = first.current[1]
    journal.record(b"key")
    second = journal.view()
    assert first.view().current[1] is version
    assert version.differences(second.current[1]) == [{b"key"}]
