"""The former name of `comity.cli`, kept so that old imports work. `comity._aliases` redirects
`comity.console.http` and `comity.console.login` to their new modules in `comity.ops`.
"""
