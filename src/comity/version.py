"""The version of comity, in a module that any subpackage can import."""

__version__ = "0.1.0"
