"""The error that ends an operator's command."""


class CommandError(Exception):
    """A failure with a message for the operator.

    `exit_code` is 1 if the cluster could not perform the operation, and 2 if the input is invalid.
    """

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code
