"""The transport between disposable processes that share a backend. Begin with `exchange`.

The processes have no connections to each other, yet Pub/Sub must reach all of them, and every rolling deploy
runs two for a while. Their logs also carry subscriber counts, the keys on which clients are blocked, and
notices of writes to those keys. Readers keep their positions in memory, so a lost connection loses nothing.
Messages and silent processes expire by a clock that runs only while the backend works. So an outage removes
neither, and the machines' clocks need not agree.

Rejected alternatives:

- LISTEN and NOTIFY. They lose messages through PgBouncer in transaction mode, and during a reconnect. etcd
  would need a second transport.
- One log for all. Its writers would compete for each position, and a distant process could starve.
- Connections between the processes. They need addresses and credentials, and many hosts do not allow them.
- Sending only what has subscribers. SUBSCRIBE would wait for every process, and Celery subscribes per task.
- Compacting etcd near its quota. Other applications share its history.
- Assuming etcd's default quota. That would drop messages on a larger etcd that has room.
"""
