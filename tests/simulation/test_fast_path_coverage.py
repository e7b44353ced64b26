"""The default cases reach the parts of the fast path that a quiet cluster of five voters does not."""

import pytest

from comity.node.fast_path.follower import Follower
from comity.node.fast_path.leader import Leader
from comity.simulator.generate import case_of, run_case


@pytest.mark.slow
def test_default_cases_join_appends_and_commit_with_four_voters_and_with_a_learner(monkeypatch):
    missing = {"joined Appends", (4, 0), (4, 1)}
    receive_appends, commit = Follower.receive_appends, Leader._commit

    def receive_appends_and_note(self, peer, messages):
        is_accepted = receive_appends(self, peer, messages)
        if is_accepted:
            missing.discard("joined Appends")
        return is_accepted

    def commit_and_note(self, *args):
        missing.discard((len(self.core.members.voters), len(self.core.members.learners)))
        return commit(self, *args)

    monkeypatch.setattr(Follower, "receive_appends", receive_appends_and_note)
    monkeypatch.setattr(Leader, "_commit", commit_and_note)
    for case in (case_of(seed, duration_ms=3_000) for seed in range(10, 60)):
        if missing and case.settings.fast_path:
            assert run_case(case).violation is None, case.seed
    assert not missing
