"""Pub/Sub and keyspace notifications.

Start with `handlers.py`, which has SUBSCRIBE, PUBLISH and the related commands.

    Between nodes          sender delivers messages to receiver, and keeps a channel_history of the others
    Missed messages        gap_reports go to each witness, which tells the node that asks it for leases
    Patterns               pattern_index finds those that match a channel
    Subscriber counts      subscription_feed sends this node's, and remote_subscribers keeps those of others
    Notifications          keyspace_events sends them to this node's subscribers
      without a replica    event_relay asks another node, whose event_source answers
    Disposable processes   shared_messages passes messages through their backend
"""
