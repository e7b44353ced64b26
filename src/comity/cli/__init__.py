"""What people type: the `comity` command and its sub-commands.

Each module named after a sub-command holds its function, with the options as its parameters; `main` lists
the modules and loads only the one that is called. `exits` has the exit statuses, `options` what several
sub-commands take, `port` how a running node is asked. `chaos` breaks real processes and judges what clients
saw.

A new sub-command is a module and its line in `main`. It prints results to standard output and all else to
standard error, and has `--json` where programs may want the result.
"""
