"""The sweep workload: scripts that go through many keys or fields finish while those expire."""
