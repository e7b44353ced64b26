"""What a backup would leave out or expose, and which of that its operator has yet to choose."""

from typing import NamedTuple

MAX_NAMED_KEYSPACES = 5


class Coverage(NamedTuple):
    """The facts about a cluster that its backup must respect."""

    is_encrypted: bool = False
    """Whether a node encrypts its data at rest."""
    external: tuple[str, ...] = ()
    """The labels of the keyspaces in external backends, which no backup copies."""

    @property
    def uncovered(self) -> str:
        """The keyspaces that the backup lacks, or ""."""
        more = len(self.external) - MAX_NAMED_KEYSPACES
        return ", ".join(self.external[:MAX_NAMED_KEYSPACES]) + (f" and {more} more" if more > 0 else "")

    def open_choices(self, *, has_chosen_encryption: bool, skips_external: bool) -> str:
        """Return what the operator must decide, or "".

        `has_chosen_encryption` says that the backup has a key, or was started with --unencrypted.
        """
        found = []
        if self.is_encrypted and not has_chosen_encryption:
            found.append(
                "the cluster is encrypted at rest, but the backup has no key: pass --encryption-key with a "
                "new target, or --unencrypted to store clear text"
            )
        if self.external and not skips_external:
            found.append(
                f"the backup cannot copy {self.uncovered} from an external backend: back up that backend "
                "itself, and pass --skip-external"
            )
        return "; ".join(found)
