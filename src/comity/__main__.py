"""`python -m comity` runs the `comity` command."""

from comity.cli.entry import main

if __name__ == "__main__":
    main()
