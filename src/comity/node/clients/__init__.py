"""Client connections: their state, the ordered delivery of replies, and limits, monitoring and auditing.

This layer executes no commands. Requests enter through `comity.node.dispatch.client_input`.
"""
