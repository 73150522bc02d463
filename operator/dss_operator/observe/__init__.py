"""Reads the state of a cluster from Kubernetes and from its nodes."""
