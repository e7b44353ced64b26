"""Follows Redis or Valkey as a replica does: by a snapshot, and then the stream of its writes."""
