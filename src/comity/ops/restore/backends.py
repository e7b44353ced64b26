"""A restore takes over or omits the keyspaces in external backends, whose keys are in no backup."""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from comity.backup.errors import BackupError
from comity.backup.image import Image
from comity.formats.versions import SUPPORTED
from comity.keyspaces import databases
from comity.keyspaces.backends import takeover
from comity.keyspaces.backends.choice import Request, choose
from comity.keyspaces.backends.datasets import survey
from comity.keyspaces.catalogue import KeyspaceError, with_group_fields
from comity.protocols.engine.contract import VALUES, Claim, Engine, EngineError, Fenced, TakenOver
from comity.server import external as drivers


def check_backends(image: Image, *, takes_over: bool, skips: bool) -> list[str]:
    """Return a note for each such keyspace. Raise `BackupError` if the operator has not chosen what becomes
    of them, or if one cannot be taken over.
    """
    if image.external_keyspaces and not (takes_over or skips):
        raise BackupError(
            f"the backup lacks {', '.join(map(image.label_of, image.external_keyspaces))}, whose keys are in "
            "an external backend. Nothing was changed. Pass --engines to take them from the old cluster, "
            "which loses its access, or --skip-external to restore without them"
        )
    for name in image.external_keyspaces if takes_over else ():
        with _backend(image, name) as engine, suppress(TakenOver):  # An earlier restore may have them.
            for group in image.catalogue.groups_of(name):
                engine.read(Claim.parse(group.space).latest, [VALUES])
    outcome = "attached with its current data" if takes_over else "not restored; see --engines"
    return [f"{name} is in {backend}: {outcome}" for name, backend in image.external_keyspaces.items()]


def take_over_backends(image: Image, cluster: str) -> None:
    """Lock every other cluster out of the rows, as KEYSPACE ATTACH does, and give the image the new claims.

    Raises `BackupError`. The rows stay whole, so the restore can be repeated.
    """
    for name in image.external_keyspaces:
        groups = {Claim.parse(group.space).name: group for group in image.catalogue.groups_of(name)}
        request = Request(name, databases.database_of(image.catalogue, name), list(groups), force=True)
        with _backend(image, name) as engine:
            choice = choose(survey(engine), request)
            planned = takeover.plan(choice, request, cluster, SUPPORTED.newest, time.time_ns() // 1_000_000)
            takeover.take_over(engine, choice, planned)
        for space, description in planned.shards.items():
            claim = Claim(space, planned.generation, image.catalogue.version)
            image.catalogue = with_group_fields(
                image.catalogue, groups[space].name, space=str(claim), origin=description.origin
            )


@contextmanager
def _backend(image: Image, name: str) -> Iterator[Engine]:
    url = image.external_keyspaces[name]
    try:
        with closing(drivers.connect(url)) as engine:
            yield engine
    except (EngineError, KeyspaceError) as error:
        why = "its keys have since been migrated away" if isinstance(error, Fenced) else error
        raise BackupError(f"--engines: {name} cannot be taken over from {url}: {why}") from None
