"""Requests and checks that work with any kind of node."""
