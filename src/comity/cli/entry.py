"""Where the `comity` program begins: with what cannot wait for the slow imports of `main`."""

from comity.cli.secret_arguments import hide_secrets
from comity.system.containers import obey_sigterm


def main() -> None:
    """Run the command line of this process."""
    obey_sigterm()
    hide_secrets()
    from comity.cli.main import main as run

    run()
