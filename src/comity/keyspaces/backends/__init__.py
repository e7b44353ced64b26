"""What an external backend records about its keyspaces, and how a cluster takes them over."""
