"""Builds and serves a node's application, with its OpenAPI reference and the console."""
