"""Lets a cluster in memory log entries as an earlier release did, to test their replay."""

from comity.node.fast_path import leader
from comity.node.groups.log import proposer


def log_in_format(monkeypatch, number):
    """Label all further log entries with the format `number`. Runs of scripts cannot commit in them."""
    encode = proposer.encode_proposal
    for module in (leader, proposer):
        monkeypatch.setattr(
            module, "encode_proposal", lambda stamp, batches, _, *rest: encode(stamp, batches, number, *rest)
        )
