"""Which backup a restore reads. The targets are real folders, and the hosts' program runs in this process."""

import json
import random
import shutil
import time

import msgspec
import pytest

from comity.backup.archive import Archive
from comity.backup.format import WHOLE, PackName
from comity.backup.lineage import STAMP_FORMAT, Link, successor_warnings
from comity.backup.targets import local_path_of, target_at
from comity.ops.backup_common import archive_at
from comity.ops.deploy import agent
from comity.ops.deploy.host import Host
from comity.ops.deploy.remote import agent_program
from comity.ops.deploy.restore.choice import NoProgramError, read_backups, time_and_age
from comity.ops.deploy.restore.source import next_target
from comity.ops.deploy.target_access import Access, key_file
from comity.ops.errors import CommandError


class Targets:
    def __init__(self, path):
        self.path, self.first, self.now_ms = path, f"file://{path}/first", 1_700_000_000_000
        self.access, self.points = Access(path, Host("host1"), ""), {}
        key_file(path).parent.mkdir()
        key_file(path).write_text("ab" * 32)
        key_file(path).chmod(0o600)
        self.write(self.first)

    def archive(self, url):
        return archive_at(url, f"file:{key_file(self.path)}")

    def write(self, url):
        self.now_ms += 60_000
        points = self.points.setdefault(url, [])
        points.append(PackName("run", len(points) + 1, 1, self.now_ms, WHOLE))
        self.archive(url).write_pack(points[-1], b"segment")
        return self.now_ms

    def follow(self, old, new="", *, links=True):
        new = new or next_target(old, time.strftime(STAMP_FORMAT, time.gmtime(self.now_ms / 1000)))
        self.write(new)
        if links:
            link = Link(new, self.points[old][-1].at_ms)
            self.access.archive(old).write_object(link.name, link)
        return new

    def read(self, known, past=()):
        return read_backups(known, [self.access], past, time.time())

    def choose(self, known="", at_ms=None, is_in_use=False):
        return self.read(known or self.first).choose(at_ms, is_in_use=is_in_use)


@pytest.fixture
def targets(tmp_path, monkeypatch):
    def call(host, result, function, *arguments, **_):
        return msgspec.json.decode(json.dumps(getattr(agent_program, function)(*arguments)), type=result)

    monkeypatch.setattr(agent, "call", call)
    monkeypatch.setattr(agent_program, "_sync", lambda _: None)
    monkeypatch.setattr(agent_program, "_become", lambda _: None)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return Targets(tmp_path)


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1", "2", "3")
@pytest.mark.parametrize("seed", range(12))
def test_any_earlier_url_leads_to_the_present_backup_or_to_a_list_with_it(targets, seed):
    rng, history, has_forked = random.Random(seed), [targets.first], False
    upgrade_step = rng.randrange(4)
    for step in range(7):
        links = step >= upgrade_step
        action = rng.choice(["restore", "restore", "practise", "move" if links else "restore"])
        new = targets.follow(history[-1], f"{targets.first}-{step}" if action == "move" else "", links=links)
        has_forked |= action == "practise"
        history += [] if action == "practise" else [new]
        targets.write(history[-1])
        for known in history:
            try:
                answer = targets.choose(known)
            except CommandError as error:
                answer = str(error)
            assert answer == history[-1] or (has_forked and f"  {history[-1]}: from" in answer)


@pytest.mark.parametrize("links", [True, False])
def test_parent_that_went_on_beside_a_practice_restore_is_a_fork(targets, links):
    practice = targets.follow(targets.first, links=links)
    targets.write(targets.first)
    targets.write(practice)
    for known in (targets.first, practice):
        with pytest.raises(CommandError, match=f"--from:\n  {practice}: .* ago\\)\n  {targets.first}: "):
            targets.choose(known)
    chosen = targets.follow(targets.first)
    assert targets.choose(chosen) == chosen


def test_idle_cluster_that_still_runs_is_not_replaced_by_a_practice_restore(targets):
    targets.follow(targets.first)
    with pytest.raises(CommandError, match="forked"):
        targets.choose(is_in_use=True)


def test_deleting_a_practice_restore_ends_the_fork(targets):
    shutil.rmtree(local_path_of(targets.follow(targets.first)))
    targets.write(targets.first)
    assert targets.choose() == targets.first


@pytest.mark.parametrize("place", ["", "-moved"])
def test_missing_successor_is_not_passed_over(targets, place):
    new = targets.follow(targets.first, place and targets.first + place)
    shutil.rmtree(local_path_of(new))
    with pytest.raises(CommandError, match=f"--from:\n  {new}: "):
        targets.choose()


def test_backup_that_moved_back_is_found_from_both_targets(targets):
    other = targets.follow(targets.first, f"{targets.first}-moved")
    targets.follow(other, targets.first)
    assert targets.choose() == targets.choose(other) == targets.first
    assert not successor_warnings(targets.archive(targets.first))
    assert f"{targets.first}," in successor_warnings(targets.archive(other))[0]


def test_successor_in_bundles_is_found_after_the_old_files_are_deleted(targets):
    new = targets.follow(targets.first)
    archive = targets.archive(new)
    archive.write_bundle({each: archive.encode(str(each), 0) for each in targets.points[new]})
    archive.delete(targets.points[new])
    for file in local_path_of(targets.first).glob("[rs]u*"):
        file.unlink()
    assert targets.choose() == new


def test_earlier_time_selects_the_backup_of_that_time(targets):
    second = targets.follow(targets.first)
    at_ms = targets.write(second)
    third = targets.follow(second)
    assert targets.choose(at_ms=at_ms) == targets.choose(third, at_ms) == second


@pytest.mark.parametrize("key", [b"", b"k" * 32])
def test_link_without_the_backups_key_is_not_followed(targets, key):
    link = Link(f"{targets.first}-other", targets.write(f"{targets.first}-other"))
    Archive(target_at(targets.first), key).write_object(link.name, link)
    assert not targets.read(targets.first).found


def test_bucket_needs_a_program(targets):
    with pytest.raises(NoProgramError):
        targets.choose("s3://bucket/kv")


def test_only_older_folders_get_a_warning(targets):
    second = targets.follow(targets.first, links=False)
    third = targets.follow(second, links=False)
    warnings = [successor_warnings(targets.archive(each)) for each in (targets.first, second, third)]
    assert list(map(len, warnings)) == [2, 1, 0]
    assert third in warnings[1][0]


def test_recovery_point_is_shown_with_its_age():
    assert time_and_age(1000, 3 * 86_400 + 5) == "1970-01-01 00:00:01.000 UTC (3 days ago)"


def test_missing_backup_whose_name_has_an_earlier_time_is_not_passed_over(targets):
    targets.follow(targets.first)
    known = next_target(targets.first, "20200101T000000Z")
    with pytest.raises(CommandError, match=f"--from:\n  {known}: "):
        targets.read(known, list(targets.points)).choose(None, is_in_use=False)


def test_past_target_does_not_stand_in_for_a_missing_one(targets):
    known = f"{targets.first}-moved"
    assert targets.read(known, [targets.first]).choose(None, is_in_use=False) == known


def test_clock_that_is_ahead_on_the_spare_hosts_hides_no_fork(targets):
    until_ms = targets.now_ms
    targets.now_ms += 3_600_000
    link = Link(targets.follow(targets.first, links=False), until_ms, is_certain=False)
    targets.access.archive(targets.first).write_object(link.name, link)
    assert targets.choose(link.url) == link.url
    targets.now_ms = until_ms
    targets.write(targets.first)
    with pytest.raises(CommandError, match="forked"):
        targets.choose(link.url)
