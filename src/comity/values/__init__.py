"""Parsers for the values that people type, shared by flags, files, the environment and commands.

`scalars` reads sizes, durations, booleans and log levels, `fields` chooses among them by a setting's name and
type, `times` reads points in time, `addresses` handles HOST:PORT, and `urls` reads Redis URLs.
"""
