"""The points at which another command can build on `comity simulate`, as comity's self-tests do."""

from comity.cli.simulate_conflicts import Conflicts
from comity.simulator.campaign import Plan


class Edition:
    """`comity simulate` itself. Another command passes a subclass as the `obj` of Typer's context."""

    program = "comity simulate"
    """How the user starts the command."""
    extension = ""
    """The module that adds to the simulator; see `simulator.extension`."""

    def given(self) -> dict[str, object]:
        """Return the further options, each with a true value if it was passed."""
        return {}

    def conflicts(self) -> Conflicts:
        """Return what the further options exclude."""
        return {}

    def with_workloads(self, plan: Plan) -> Plan:
        """Return the plan with the workloads that the further options select."""
        return plan

    def objection_to(self, plan: Plan) -> str:
        """Return why the complete plan cannot run those workloads, or ""."""
        return ""

    def arguments(self) -> list[str]:
        """Return the further options that were passed, as command-line arguments."""
        return []
