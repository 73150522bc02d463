"""A node's configuration: its environment variables, and the parsers for their values.

`variables.py` is the table of variables, and `config.py` loads and validates them.
"""
