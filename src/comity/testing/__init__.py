"""Servers for an application's tests; see `comity manual developing/testing`.

The pytest fixtures `comity_store` and `comity_cluster` provide them. Elsewhere, use them as context managers.
"""

from comity.testing.cluster import Cluster
from comity.testing.store import Store

__all__ = ["Cluster", "Store"]
