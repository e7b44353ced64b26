"""Flow control between nodes, for all protocols and without I/O.

A connection delivers in order, and kernels and relays buffer megabytes. A heartbeat can overtake only what
this node has not written yet. So the node keeps bulk data in its own queues, and writes just enough to fill
the link.

- `window`: how many unconfirmed bytes a link may carry.
- `lanes`: which messages overtake, and which get only the bandwidth that is left.
- `link`: the queues of one connection, and what is known to have arrived.
- `reassembly`: joins the parts of large messages.
- `control`: `FlowControl`, through which the node uses them.

Nothing is retransmitted here. The protocols do that, once `FlowControl.in_transit` allows it.

A timer cannot tell a large value on a narrow link from a loss. So it resends a message only after a later
mark was confirmed, or the connection was replaced. While a slow message advances, its sender tells all nodes,
and the requests that may wait for it do not time out. In return, recovery from a loss takes one more round
trip and timer interval, and an idle long link needs several round trips to reach full speed.

Heartbeats, votes, acknowledgements and read confirmations skip the queues. Snapshots and catch-up get the
bandwidth that clients leave, and at least an eighth. A second connection for bulk data would still share the
queue of a router or relay, and would not show what has arrived. Longer timeouts would fit only one bandwidth.
"""
