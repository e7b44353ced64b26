"""etcd's Watch service. One reader follows the map for all current watchers, and the others read for
themselves, so a slow client costs one page of memory.

- `history.py`: reads the map's changes in pages, and encodes each event once.
- `watcher.py`: one watch, and the responses that it gets for its events.
- `index.py`: finds the watchers of a key.
- `reader.py`: the shared reader.
- `session.py`: one client's stream: its requests, its queue, its progress, and its watchers that are behind.
- `service.py`: the handler.
"""
