"""etcd's Watch service. As in etcd's `watchable_store.go`, each watcher is in one of three groups.

    synced     It has had all events so far. One reader follows the map for all of these.
    unsynced   It is behind, as after a restart. A second reader brings all of these up to the present.
    victim     Its client does not read. It becomes unsynced once its stream has room again. etcd keeps a
               victim's events, but we read them again, so a slow client costs only its queue and one batch.

- `history.py`: reads the map's changes in pages, and encodes each event once.
- `watcher.py`: one watch, and the responses that it gets for its events.
- `index.py`: finds the watchers of a key.
- `synced.py`: the reader for synced watchers.
- `unsynced.py`: the reader for unsynced watchers and victims, which decides whose turn it is.
- `batch.py`: one read for many unsynced watchers.
- `bounds.py`: joins their ranges.
- `session.py`: one client's stream: its requests, its queue and its progress.
- `service.py`: the handler.
"""
