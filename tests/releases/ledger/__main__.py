"""Record the scenarios' output with the last release: python -m tests.releases.ledger"""

from tests.releases.ledger.released import released_output
from tests.releases.ledger.runner import FOLDER

for name, output in released_output().items():
    (FOLDER / f"{name}.txt").write_text(output)
