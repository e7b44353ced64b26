"""The expressions of APPLY and FILTER.

`syntax` turns a text into a function of a row, which it composes of `operators`, `functions` and `dates`.
They are evaluated only by the node that answers the client, and never in the log.
"""
