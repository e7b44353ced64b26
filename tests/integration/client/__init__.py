"""This folder is a package, so that its shared nodes stop after its last test."""
