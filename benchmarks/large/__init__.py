"""One large store, taken through deletions, a restart, copies and a flush beside steady clients."""
