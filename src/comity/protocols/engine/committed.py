"""An optional result of `TransactionalEngine.commit`, which tells the version of the rows that it wrote."""


class Committed(list[bytes]):
    """The empty list that stands for success, with the `version` that all written rows now have.

    A driver may return it only if its versions never repeat, even after a restore or a failover.
    """

    def __init__(self, version: int) -> None:
        super().__init__()
        self.version = version
