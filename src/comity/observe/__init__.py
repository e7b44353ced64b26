"""What a running node tells people: structured events (`log`) and metrics (`metrics`).

Nothing here knows the rest of comity: a node counts and notes, and this room puts it into words. A new
counter is a line in `node/runtime/metrics.py`, counted where it happens; other metrics are in `metrics` here.
"""
