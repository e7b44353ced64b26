"""Cases of seeds that depend on an exact timing."""

from msgspec.structs import replace

from comity.simulator.settings import Case

SERVER_SWITCHES = ("repairs", "waiters", "alerts", "records_destructive")
"""The settings for what a server always does."""


def without_server_switches(case: Case) -> Case:
    """Return a case with the timing under which its seed was found."""
    return replace(case, settings=replace(case.settings, **dict.fromkeys(SERVER_SWITCHES, False)))
