"""How long one request at its limit keeps a node from serving a bystander. `__main__` has the method."""
