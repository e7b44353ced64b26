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
"""
