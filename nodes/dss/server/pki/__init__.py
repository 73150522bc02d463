"""Issues and validates certificates, for both the nodes and the operator.

This file imports nothing, so that a node without TLS never loads `cryptography`.
"""
