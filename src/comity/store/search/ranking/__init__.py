"""Scores matches with the numbers of RediSearch 2.10.

A score depends on the document (`frequencies`), on the live documents of all shards (`statistics`), and on
the parts of the query that the document matches (`evidence`). `scorers` has the formulas.

The index stores `postings`, whose `ceilings` spare most matches from being read and scored.
"""
