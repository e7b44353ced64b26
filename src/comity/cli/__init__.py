"""The `comity` command line: options and printing. The work is done in `ops`, `chaos` and `learn`.

Each subcommand is a module with a line in `main`, which imports only the module that is called. `options` has
the shared options, and `errors` turns failures into exit codes. No other package imports Typer.

A subcommand prints results to standard output and everything else to standard error, and has `--json` if
programs may want the result.
"""
