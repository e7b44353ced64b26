"""The default cases reach the parts of the fast path that a quiet cluster of five voters does not."""

import pytest

from comity.node.fast_path.leader import Leader
from comity.simulator.generate import case_of, run_case


@pytest.mark.slow
def test_default_cases_commit_with_four_voters_and_with_a_learner(monkeypatch):
    missing = {(4, 0), (4, 1)}
    commit = Leader._commit

    def commit_and_note(self, *args):
        missing.discard((len(self.core.members.voters), len(self.core.members.learners)))
        return commit(self, *args)

    monkeypatch.setattr(Leader, "_commit", commit_and_note)
    for case in (case_of(seed, duration_ms=3_000) for seed in range(10, 60)):
        if missing and case.settings.fast_path:
            assert run_case(case).violation is None, case.seed
    assert not missing
