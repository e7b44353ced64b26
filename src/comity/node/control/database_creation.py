"""Creates the keyspace of a numbered database when a client first writes to it."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from comity.keyspaces import databases
from comity.keyspaces.catalogue import Catalogue, with_all_voters
from comity.keyspaces.creation import KeyspaceSpec, creation_edit
from comity.keyspaces.migrations import Members, blocks_creation
from comity.keyspaces.options import AnyProtocol
from comity.node.control.metadata_group import MetadataGroup


@dataclass(eq=False)
class DatabaseCreator:
    """The proposer of the catalogue changes that create databases."""

    metadata: MetadataGroup
    protocols: Mapping[str, AnyProtocol]
    configured: Mapping[str, KeyspaceSpec]
    """The keyspaces that the node's settings define, by name."""
    candidate_nodes: Members

    def create(self, database: int, done: Callable[[bytes], None]) -> None:
        """Create a database unless it exists, and pass the reply to `done`. Unless the node's settings define
        it, the database is one Raft group with a replica on every machine that has a voting member.
        """

        def edit(catalogue: Catalogue) -> Catalogue:
            name = databases.keyspace_of(catalogue, database)
            if is_settled(catalogue):
                return catalogue
            spec = self.configured.get(name, KeyspaceSpec(name=name))
            voters = self.metadata.members.voters
            create = creation_edit(self.protocols, voters, self.candidate_nodes, {}, spec, catalogue.machines)
            return with_all_voters(create(catalogue), name, wanted=name not in self.configured)

        def is_settled(catalogue: Catalogue) -> bool:
            """Return whether the database exists, or another change to it has to finish first."""
            name = databases.keyspace_of(catalogue, database)
            return databases.exists(catalogue, database) or blocks_creation(catalogue, name)

        self.metadata.change(edit, f"the creation of database {database}", is_settled, done)
