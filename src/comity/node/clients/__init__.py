"""Client connections: their state, the ordered delivery of replies, and limits, monitoring and auditing.

This layer executes no commands. Requests enter through `comity.node.dispatch.client_input`.

Start with `connection.py`, which owns one client's requests, and `manager.py`, which has all connections.

    A connection           connection, manager, client_state, waits, ids, multi, watched_keys, forks, plain
    A request              request, command_info, session, ticket, late_requests, short_deadlines
    Replies                delivery, plain_replies, held_output, held_pushes, wording
    Waiting and retrying   parked, requeueing, pipeline_order, pause
    Outages and shutdown   outage, held_commands, drain
    Overload               pacing, admission_window, input_room, output_room
    Limits on clients      rate_limits, idle
    Watching commands      observers, monitor, audit, trace_sampler
    Statistics             accounting, command_stats, failures, hot_keys, traffic
    What is not counted    own_traffic, probe_traffic
    Texts without keys     descriptions, error_texts, secret_arguments
"""
