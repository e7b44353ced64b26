"""The former place of `compat.case_folding`."""

from comity.store.compat.case_folding import fold

__all__ = ["fold"]
