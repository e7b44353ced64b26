"""In CI, only the listed skips are accepted."""

import pytest

SKIPS = {
    "in the test": "def test_it(): pytest.skip({reason!r})",
    "by a marker": "@pytest.mark.skipif(True, reason={reason!r})\ndef test_it(): pass",
    "in a fixture": "@pytest.fixture\ndef tool(): pytest.skip({reason!r})\ndef test_it(tool): pass",
    "of the module": "pytest.skip({reason!r}, allow_module_level=True)",
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("skip", SKIPS)
@pytest.mark.parametrize(
    ("ci", "reason", "accepted"),
    [("true", "no etcd", False), ("true", "could not import 'ray'", True), ("", "no etcd", True)],
)
def test_unlisted_skip_fails_only_in_ci(pytester, monkeypatch, skip, ci, reason, accepted):
    pytester.makepyfile("import pytest\n" + SKIPS[skip].format(reason=reason))
    with monkeypatch.context() as patch:
        patch.setenv("FORBID_SKIPS", ci)
        patch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
        outcomes = pytester.runpytest("-p", "tests.skip_policy").parseoutcomes()
    assert set(outcomes) == {"skipped"} if accepted else set(outcomes) in ({"failed"}, {"errors"})
