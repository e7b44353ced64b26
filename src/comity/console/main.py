"""The entry point of earlier releases: `python -m comity.console.main`."""

from comity.cli.main import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
