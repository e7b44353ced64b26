"""Runs the scenarios on the last release's code."""

import json
import os
import subprocess
import sys

from tests.releases.ledger import runner
from tests.releases.old_sources import LAST, environment_of


def released_output():
    """The name of each scenario -> its script with the release's output."""
    variables = environment_of(LAST)
    printed = subprocess.check_output([sys.executable, runner.__file__], env=os.environ | variables)
    source, outputs = json.loads(printed)
    assert source.startswith(variables["PYTHONPATH"]), "this is not the released library"
    return outputs
