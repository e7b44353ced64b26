"""The state of an etcd store's fronts, as part of a node's sample."""

import msgspec


class StoreFronts(msgspec.Struct, frozen=True, omit_defaults=True):
    """The URLs of the fronts that serve a store, and of those that should but do not."""

    serving: tuple[str, ...] = ()
    down: tuple[str, ...] = ()
    leases: int = 0
    is_unattended: bool = False
    """Whether the operator has said that the store needs no front."""

    @property
    def lacks_front(self) -> bool:
        """Whether the store should have a front, and has none."""
        return not (self.serving or self.is_unattended)

    @property
    def is_stranded(self) -> bool:
        """Whether that needs an alert: a front has failed, or a lease cannot end."""
        return self.lacks_front and bool(self.down or self.leases)

    def describe(self) -> str:
        """List the fronts."""
        return ", ".join([*self.serving, *(f"{url} (down)" for url in self.down)]) or "none is running"
