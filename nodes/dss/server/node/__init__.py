"""Assembles a node process from the packages of the server."""
