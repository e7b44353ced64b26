"""Every combination of a restore's record, cluster, backups and options, without hosts."""

from copy import deepcopy
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from comity.backup.lineage import Generation, Link
from comity.ops.deploy.description import Description
from comity.ops.deploy.host import Host
from comity.ops.deploy.restore.choice import Backups, Found
from comity.ops.deploy.restore.decision import (
    Continue,
    Finished,
    Refuse,
    Remains,
    Situation,
    Start,
    decide,
    first_url,
    pending_record,
    recovery_point_ms,
)
from comity.ops.deploy.restore.record import BUILT, FINISHED, SWAPPED, Record, Request
from comity.ops.deploy.restore.source import Archive, Restored, Source
from comity.ops.errors import CommandError

pytestmark = pytest.mark.slow
OLD, NESTED, MOVED, NEW = "s3://a/kv", "s3://a/kv/restored-19700101T000003Z", "s3://b/kv", "s3://c/kv"
HOST, NOW_S, AT_MS = Host("host1"), 1_000_000, 1500


def backup(url, first_ms, last_ms, *links):
    generation = Generation(url, first_ms, last_ms, links, ((first_ms, last_ms),))
    return Found(generation, HOST, Description(cluster_id=url))


class History(NamedTuple):
    """`latest` is None if only the operator can tell."""

    latest: str | None
    found: list[Found]
    errors: dict[str, str] = {}  # noqa: RUF012


def first(*links):
    return backup(OLD, 1000, 2000, *links)


HISTORIES = [
    History(OLD, [first()]),
    History(NESTED, [first(Link(NESTED, 2000)), backup(NESTED, 3000, 4000)]),
    History(NESTED, [first(), backup(NESTED, 3000, 4000)]),  # Earlier releases leave no links.
    History(
        MOVED,
        [first(Link(NESTED, 2000)), backup(NESTED, 3000, 4000, Link(MOVED, 4000)), backup(MOVED, 5000, 6000)],
    ),
    History(None, [first(Link(MOVED, 1200)), backup(MOVED, 1600, 4000)]),  # Both went on.
    History(None, [first(Link(MOVED, 2000, is_certain=False)), backup(MOVED, 3000, 4000)]),
    History(None, [first(Link(MOVED, 2000))], {MOVED: "access denied"}),
    History(None, [first()], {NESTED: "damaged"}),
    History(None, [], {OLD: "access denied"}),
]
REQUESTS = [
    Request(source=source, at=at, **other)
    for source, at in product(("", OLD), ("", "a time"))
    for other in ({}, {"target": NEW}, {"target": OLD}, {"hosts": ("host4",)}, {"practice": True})
]
REMAINS = [
    Remains(error="no answer"),
    *(
        Remains(has_data=has_data, cluster_id=cluster_id, has_backup=has_backup)
        for has_data, cluster_id, has_backup in product((False, True), ("", "own", "other"), (False, True))
    ),
]
RECORDS = [
    Record(
        request=request,
        stamp="stamp",
        source=OLD,
        target=request.target or NESTED,
        nodes=[(1, ["host1"])],
        retired=[],
        stage=stage,
        saved_s=NOW_S - age_s,
        restored=Restored(2000, {}, []),
        cluster_id=cluster_id,
    )
    for request in (Request(), Request(at="a time"), Request(source=OLD, target=NEW))
    for stage, cluster_id in ((BUILT, ""), (SWAPPED, ""), (FINISHED, ""), (FINISHED, "own"))
    for age_s in (60, 86_400)
]


class Case(NamedTuple):
    situation: Situation
    request: Request
    again: bool
    history: History | None
    decision: object

    @property
    def stage(self):
        return self.situation.last and self.situation.last.stage

    @property
    def moves_data(self):
        if isinstance(self.decision, Start):
            return not self.request.practice
        return isinstance(self.decision, Continue) and self.decision.moves_data


def decided(situation, request, again, history=None):
    decision = decide(situation, request, again=again)
    if isinstance(decision, Start):
        try:
            recovery_point_ms(situation, request, decision, Source(decision.source, HOST, Archive(), ""))
        except CommandError as error:
            decision = Refuse(str(error), error.exit_code)
    return Case(situation, request, again, history, decision)


def all_cases():
    for last, has_leader, request, again in product([None, *RECORDS], (False, True), REQUESTS, (False, True)):
        known = Situation(
            directory=Path("secrets"), now_s=NOW_S, has_leader=has_leader, last=last, targets=(OLD,)
        )
        if pending_record(known, request, again=again):
            yield from (decided(replace(known, remains=each), request, again) for each in REMAINS)
            continue
        for history in HISTORIES:
            found = {each.generation.url: each for each in history.found}
            backups = Backups(first_url(known, request), found, history.errors, (), NOW_S)
            situation = replace(known, backups=backups, at_ms=AT_MS if request.at else None)
            yield decided(situation, request, again, history)


@pytest.fixture(scope="module")
def cases():
    before, found = deepcopy((RECORDS, HISTORIES)), list(all_cases())
    assert before == (RECORDS, HISTORIES), "a decision has changed its situation"
    return found


def having(cases, kind):
    found = [each for each in cases if isinstance(each.decision, kind)]
    assert found
    return found


def test_no_data_moves_after_the_swap_without_again(cases):
    for case in having(cases, Start | Continue):
        if case.moves_data and not case.again:
            assert case.stage != SWAPPED
            assert case.stage != FINISHED or case.request != case.situation.last.request


def test_only_from_or_at_selects_a_superseded_backup(cases):
    for case in having(cases, Start):
        assert case.decision.source == (
            OLD if case.request.source or case.request.at else case.history.latest
        )


def test_running_cluster_gets_no_backup_but_its_own(cases):
    assert {each.decision.source for each in having(cases, Start) if each.situation.has_leader} == {OLD}


def test_new_backup_overwrites_no_other(cases):
    for case in having(cases, Start):
        assert case.decision.target not in (OLD, NESTED, MOVED)
    for case in having(cases, Continue):
        assert case.decision.record.target == (case.request.target or NESTED) != OLD


def test_only_a_real_restore_without_a_leader_adopts_the_description_of_its_source(cases):
    for situation, request, _, _, start in having(cases, Start):
        adopts = start.found and not situation.has_leader and not request.practice
        assert start.description == (Description(cluster_id=start.source) if adopts else None)


def test_restore_continues_only_with_its_options_and_with_data_that_is_not_outdated(cases):
    for situation, request, again, _, decision in having(cases, Continue):
        last = situation.last
        assert situation.remains.has_data
        assert not again
        for name in ("hosts", "source", "at", "practice"):
            assert getattr(request, name) == getattr(last.request, name)
        if decision.moves_data:
            assert not situation.has_leader
            assert request.at or last.saved_s == NOW_S - 60


def test_only_a_recent_restore_whose_cluster_runs_counts_as_finished(cases):
    for situation, request, again, _, _ in having(cases, Finished):
        last, remains = situation.last, situation.remains
        assert (last.stage, last.request, last.saved_s, again) == (FINISHED, request, NOW_S - 60, False)
        assert remains.cluster_id
        assert remains.cluster_id == last.cluster_id if last.cluster_id else remains.has_backup


def test_practice_never_replaces_the_staged_data_of_a_stopped_cluster(cases):
    for case in having(cases, Start):
        if case.request.practice:
            assert case.stage != SWAPPED
            assert case.stage != BUILT or case.situation.has_leader


def test_operator_is_never_stuck(cases):
    for situation, request, again, history, _ in having(cases, Refuse):
        last = situation.last
        if not request.practice and request.target != OLD:
            assert not (again and request.source)
            assert last or situation.has_leader or not history.latest
            if last and last.stage == SWAPPED and request == last.request and not again:
                assert not situation.remains.has_data
