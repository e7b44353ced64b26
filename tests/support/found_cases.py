"""Cases of seeds that depend on an exact timing."""

from msgspec.structs import replace

from comity.simulator.settings import SERVER_SWITCHES, Case


def without_server_switches(case: Case) -> Case:
    """Return a case with the timing under which its seed was found."""
    return replace(case, settings=replace(case.settings, **dict.fromkeys(SERVER_SWITCHES, False)))
