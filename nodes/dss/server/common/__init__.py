"""Definitions that the server's packages share with each other, the operator and the CLI."""
