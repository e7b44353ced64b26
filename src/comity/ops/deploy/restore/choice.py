"""Follows a cluster's backups from each to its successor, and chooses the one that a restore reads."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from comity.backup.archive import Archive
from comity.backup.errors import BackupError, NoBackupError, format_time
from comity.backup.lineage import Generation, latest_among, read_generation, root_of
from comity.backup.targets import local_path_of
from comity.ops.deploy import target_copy
from comity.ops.deploy.description import Description
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import refuse
from comity.ops.deploy.target_access import Access
from comity.ops.errors import CommandError


class NoProgramError(CommandError):
    """A backup is in a bucket, and no host has a comity to read it with."""

    def __init__(self, host: Host) -> None:
        super().__init__(f"{host} has no working comity to read the bucket with", 1)
        self.host = host


class Found(NamedTuple):
    """A backup, as the host with its newest copy sees it."""

    generation: Generation
    host: Host
    description: Description | None = None
    flaw: str = ""
    """Why its description cannot be used. That must not keep the data from being restored."""


def addresses_in(found: Found) -> set[str]:
    """Return the addresses of the servers that wrote a backup, if it has a valid description."""
    return {each.address for each in found.description.servers} if found.description else set()


def time_and_age(at_ms: int, now_s: float) -> str:
    """Return a text such as "2026-12-17 10:31:05.000 UTC (3 days ago)"."""
    if at_ms / 1000 > now_s + 60:
        return f"{format_time(at_ms)} UTC (in the future, so a clock is wrong)"
    age_s = max(0, int(now_s - at_ms / 1000))
    units = (("days", 86_400), ("hours", 3600), ("minutes", 60))
    age = next((f"{age_s // size:,} {unit}" for unit, size in units if age_s >= 2 * size), f"{age_s} s")
    return f"{format_time(at_ms)} UTC ({age} ago)"


def read_backups(known: str, accesses: Sequence[Access], past: Sequence[str], now_s: float) -> Backups:
    """Read the targets. Raises `NoProgramError` or `CommandError`."""
    found: dict[str, Found] = {}
    errors: dict[str, str] = {}
    roots = [root_of(known)]
    for root in roots:
        _read(root, accesses, found, errors)
        linked = {root_of(link.url) for each in found.values() for link in each.generation.links}
        if any(each.generation.last_ms for each in found.values()):
            linked.update(map(root_of, past))
        roots += sorted(linked.difference(roots))
    return Backups(known.rstrip("/"), found, errors, tuple(each.rstrip("/") for each in past), now_s)


def _read(root: str, accesses: Sequence[Access], found: dict[str, Found], errors: dict[str, str]) -> None:
    unable = 0
    for access in accesses:  # Each host may have another part of a directory, or an older copy.
        listing = access.listing(root)
        unable += listing.needs_program
        if listing.error:
            errors.setdefault(root, f"on {access.host}: {listing.error}")
        elif not listing.needs_program:
            for archive in access.archives(root, listing):
                try:
                    with suppress(NoBackupError):
                        found[archive.url] = _newer(found.get(archive.url), _summarize(archive, access.host))
                except BackupError as error:
                    errors[archive.url] = str(error)
            if local_path_of(root) is None:
                return
    if accesses and unable == len(accesses):
        raise NoProgramError(accesses[0].host)


def _summarize(archive: Archive, host: Host) -> Found:
    generation = read_generation(archive)
    try:
        return Found(generation, host, target_copy.read(archive))
    except BackupError as error:
        return Found(generation, host, flaw=str(error))


def _newer(first: Found | None, second: Found) -> Found:
    """Return the newer copy of a backup, with the links of both."""
    copies = [first, second] if first else [second]
    best = first if first and not second.generation.is_ahead_of(first.generation) else second
    links = tuple(link for each in copies for link in each.generation.links)
    return best._replace(generation=best.generation._replace(links=links))


@dataclass(frozen=True)
class Backups:
    """The backup at `known`, the others in its target, and all to which their links lead. It does no I/O."""

    known: str
    found: Mapping[str, Found]
    errors: Mapping[str, str]
    """Why a target or a backup could not be read, by its URL."""
    past: tuple[str, ...]
    """The deployment's earlier backups, whose clusters may have gone on."""
    now_s: float

    @cached_property
    def latest(self) -> list[Generation]:
        """The backups that no other replaces, the newest first."""
        return latest_among([each.generation for each in self.found.values()], self.known)

    def choose(self, at_ms: int | None, *, is_in_use: bool, hosts: Sequence[str] = ()) -> str:
        """Return the URL of the backup to restore, or refuse if only the operator can tell.

        If the known backup `is_in_use`, nothing has replaced it, even if its cluster has been idle.
        `hosts` are the addresses that the operator has named.
        """
        urls = [each.url for each in self.latest]
        if urls == [self.known]:
            urls += self._left_behind_on(hosts)
        if len(urls) > 1 or (is_in_use and urls and urls != [self.known]):
            refuse(
                "the backups may have forked, as after a practice restore; choose one with --from:"
                f"{self._lines([*urls, self.known] if is_in_use else urls)}"
            )
        if missing := self._missing(is_in_use=is_in_use):
            refuse(
                "the newest backup may be one that cannot be read; mount it, name its host with "
                "--backup-host or pass its --backup-env, or else choose a backup with --from:"
                f"{self._lines([*missing, *urls])}"
            )
        if at_ms and urls and at_ms < self.latest[0].first_ms:
            all_found = [each.generation for each in self.found.values()]
            begun = [each for each in all_found if 0 < each.first_ms <= at_ms]
            urls = [each.url for each in latest_among(begun, self.known)] or urls
            if len(urls) > 1:
                refuse(f"several backups may have that time; choose one with --from:{self._lines(urls)}")
        return urls[0] if urls else self.known

    def _left_behind_on(self, hosts: Sequence[str]) -> list[str]:
        """Return the backups of clusters on these hosts, of which the known one may be a practice restore."""
        others = set(hosts) - addresses_in(self.found[self.known])
        return [
            url
            for url, each in self.found.items()
            if any(link.url == self.known and not link.is_certain for link in each.generation.links)
            if others & addresses_in(each)
        ]

    def _missing(self, *, is_in_use: bool) -> list[str]:
        """Return the backups without a readable recovery point that may be later than the latest."""
        urls = [] if self.latest else [url for url in self.errors if url > self.known]
        if not self.latest and self.known in self.found:
            urls += [link.url for link in self.found[self.known].generation.links]
        for last in self.latest:
            links = (link for link in last.links if link.is_certain or not is_in_use)
            urls += [link.url for link in links if last.last_ms <= link.until_ms]
            beside = (url for url in (self.known, *self.errors) if root_of(url) == root_of(last.url))
            urls += [url for url in beside if url > last.url]
            if last.url in self.past:
                urls.append(self.known)
        return [url for url in urls if not self.last_ms(url)]

    def last_ms(self, url: str) -> int:
        """Return the time of a backup's last recovery point, or 0."""
        return self.found[url].generation.last_ms if url in self.found else 0

    def warnings(self, url: str) -> list[str]:
        """Return what the operator should know about restoring the backup at `url`."""
        texts = [f"the backup in {self.known} was continued in {url}"] if url != self.known else []
        if newer := [each.url for each in self.latest if each.last_ms > self.last_ms(url)]:
            texts = [f"other backups have later recovery points than {url}:{self._lines(newer)}"]
        if unread := [each for each in self.past if self.errors.keys() & {each, root_of(each)}]:
            texts.append(f"earlier backups were not checked for later recovery points:{self._lines(unread)}")
        return texts

    def _lines(self, urls: Iterable[str]) -> str:
        return "".join(f"\n  {url}: {self.summary(url)}" for url in dict.fromkeys(urls))

    def summary(self, url: str) -> str:
        """Return the times that a backup covers, or why they are unknown."""
        if last_ms := self.last_ms(url):
            first_ms = self.found[url].generation.first_ms
            return f"from {format_time(first_ms)} to {time_and_age(last_ms, self.now_s)}"
        return self.errors.get(url) or self.errors.get(root_of(url)) or "no recovery point was found"
