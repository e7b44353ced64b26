"""KEYSPACE ATTACH: makes rows that an external backend already has the keys of a keyspace."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.formats.keyspace_names import is_database_keyspace
from comity.keyspaces import feeds, indexes
from comity.keyspaces.backends import takeover
from comity.keyspaces.backends.choice import Choice, Request, choose
from comity.keyspaces.backends.datasets import Dataset, survey
from comity.keyspaces.backends.takeover import Takeover
from comity.keyspaces.catalogue import Catalogue, DesiredState, KeyspaceError
from comity.keyspaces.creation import Edit
from comity.keyspaces.migrations import Members
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.static_keyspaces import unless_exists
from comity.protocols.engine.contract import Claim, Rejected

REPEAT = "the previous cluster may be fenced already, and no key is lost; repeat the command"


@dataclass(eq=False)
class Attachment:
    """One running command. All checks come before the previous cluster is fenced."""

    metadata: MetadataGroup
    members: Members
    cluster: str
    request: Request
    wanted: DesiredState
    create: Edit
    """Starts the creation of the keyspace, which takes any keys with its prefix out of `default`."""
    reply: Callable[[bytes], None]

    def __post_init__(self) -> None:
        self.context, self.name, self.url = (
            self.metadata.context,
            self.request.keyspace,
            self.wanted.options["url"],
        )

    def start(self) -> None:
        """List the backend's rows, and continue from there."""
        find = partial(survey, redefined=self.request.redefined)
        self.context.call_engine(self.url, find, self._on_survey, self._refuse)

    def _refuse(self, reason: object) -> None:
        self.reply(resp.error(f"ERR nothing was attached: {reason}"))

    def _on_survey(self, datasets: list[Dataset]) -> None:
        catalogue = self.metadata.catalogue
        try:
            choice = choose(datasets, self.request)
            planned = takeover.plan(
                choice, self.request, self.cluster, catalogue.format, self.context.wall_ms
            )
            after = takeover.with_attached(catalogue, self.name, self.wanted, self.members, planned)
            feeds.check_feeds(catalogue, after, self.metadata.protocols)
            indexes.check_indexes(catalogue, after, self.metadata.protocols)
            replaced = self._replaced_rows(datasets, choice)
        except (KeyspaceError, Rejected) as error:
            self._refuse(error)
            return
        if self._has_own_keys(catalogue):
            self.context.call_engine(
                self.url,
                lambda engine: takeover.take_over(engine, choice, planned),
                lambda _: self._adopt(planned, replaced),
                lambda error: self._refuse(f"{error}; {REPEAT}"),
            )
        else:
            self.request = self.request._replace(ids=self.request.ids or [choice.dataset])
            edit = unless_exists(self.name, self.create)
            self.metadata.change(
                edit, f"the creation of keyspace '{self.name}'", self._has_own_keys, self._on_created
            )

    def _has_own_keys(self, catalogue: Catalogue) -> bool:
        """Return whether `default` cannot have any of the keyspace's keys."""
        return is_database_keyspace(self.name) or catalogue.has_keyspace(self.name)

    def _on_created(self, reply: bytes) -> None:
        if reply == resp.OK:
            self.start()
        else:
            self._refuse(f"{_reason(reply)}; repeat the command")

    def _replaced_rows(self, datasets: Sequence[Dataset], choice: Choice) -> list[Claim]:
        """Return the keyspace's other rows in this backend. Without FORCE, raise `KeyspaceError` if it may
        have keys that are no version of the chosen ones.
        """
        groups = self.metadata.catalogue.groups_of(self.name)
        claims = [Claim.parse(group.space) for group in groups]
        names = {claim.name for claim in claims}
        is_same = any(group.origin and group.origin.dataset == choice.dataset for group in groups)
        if not groups or is_same or any(each.name in names for each in choice.namespaces):
            return []
        url = groups[0].options["url"]
        has_keys = any(shard.keys for each in datasets for shard in each.shards if shard.name in names)
        if (has_keys or url != self.url) and not self.request.force:
            raise KeyspaceError(
                f"keyspace {self.name!r} {'has' if has_keys else 'may have'} other keys in {url}; with "
                "FORCE, they stay there but are no longer served"
            )
        return claims if url == self.url else []

    def _adopt(self, planned: Takeover, replaced: list[Claim]) -> None:
        first_version = self.metadata.catalogue.version + 1

        def edit(catalogue: Catalogue) -> Catalogue:
            if not self._has_own_keys(catalogue):
                raise KeyspaceError(f"keyspace {self.name!r} has just been dropped")
            return takeover.with_attached(catalogue, self.name, self.wanted, self.members, planned)

        def is_used_everywhere(catalogue: Catalogue) -> bool:
            return {
                (claim.name, claim.generation)
                for group in catalogue.groups_of(self.name)
                if not group.altered and (claim := Claim.parse(group.space)).first_version >= first_version
            } == {(name, planned.generation) for name in planned.shards}

        def done(reply: bytes) -> None:
            if reply == resp.OK:
                erase = partial(takeover.erase_if_empty, claims=replaced)
                self.context.call_engine(
                    self.url, erase, lambda _: self.reply(reply), lambda _: self.reply(reply)
                )
            elif reply.startswith(b"-INDETERMINATE"):
                self.reply(reply)
            else:
                self._refuse(f"{_reason(reply)}; {REPEAT}")

        self.metadata.change(edit, f"the attachment of keyspace '{self.name}'", is_used_everywhere, done)


def _reason(reply: bytes) -> str:
    return reply.decode(errors="replace").partition(" ")[2].strip()
