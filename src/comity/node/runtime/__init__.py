"""What becomes of a request, step by step, over all nodes.

`spans.py`: the steps, as OpenTelemetry has them. `requests.py`: which requests are traced, and which keys are
hot or large. `entries.py`: how an entry of a log gets to all disks. `together.py`: the steps of one trace,
from all nodes.

Where nothing is traced, nothing is done but to count. Time stands still in a turn, so what a node does in one
takes none here.
"""
