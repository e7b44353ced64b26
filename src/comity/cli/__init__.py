"""The `comity` command line: options and printing. Other packages, such as `ops`, `chaos` and `learn`, do the
work.

The program begins in `entry`. Each subcommand is a module listed in `main.SECTIONS`, and only the invoked one
is imported. `options` has the shared options, and `errors` turns failures into exit codes. No other package
imports Typer.

A subcommand prints results to standard output and everything else to standard error, and has `--json` if
programs may want the result.
"""
