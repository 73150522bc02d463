"""Definitions that the server's packages share with each other and with the operator and the CLI."""
