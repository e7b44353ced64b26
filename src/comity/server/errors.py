"""Errors that prevent a node from starting or continuing, each with a cause and a remedy."""

EXIT_FAILURE = 1
EXIT_USAGE = 2


class StartError(Exception):
    """A node cannot start or continue.

    `what` states the problem in one sentence without a full stop, and `remedy` says how to fix it. `code` is
    the process's exit code: 2 for usage and configuration errors, otherwise 1.
    """

    code = EXIT_FAILURE

    def __init__(self, what: str, remedy: str = "") -> None:
        self.what = what
        self.remedy = remedy
        super().__init__(f"{what}; {remedy}" if remedy else what)


class SettingsError(StartError):
    """A setting, or a file that a setting names, is invalid."""

    code = EXIT_USAGE


class KeyCommandError(SettingsError):
    """The command that prints the master key has failed. Its service may come back, so a supervisor should
    restart the node.
    """

    code = EXIT_FAILURE


class AddressError(StartError):
    """A listen address cannot be bound."""


class DataDirectoryError(StartError):
    """The data directory is in use, is unusable, is not comity's, or belongs to another node."""


class CorruptDataError(DataDirectoryError):
    """The data on disk is corrupt. Starting anyway could lose acknowledged writes."""
