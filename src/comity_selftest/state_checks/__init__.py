"""Checks on the state machines of a run, at the step that decides a rule, whether or not a client notices.

`replicas` observes every log replica. The first that applies an entry is checked against a model of its
group's `batches`, `transactions`, `reads` and exactly-once `requests`, and the catalogue's changes against
the rules of `migrations`. Other replicas must reach the same state, and each must hold the `locks` of its
votes. `stored_state` opens a copy of what a flush has written, and `derived_state` recomputes its counts and
indexes. `images` reads a replica without disturbing it, so the checks change no run.
"""
