"""Reconciles DSSQueues and DSSUsers, the resources with which teams use a cluster."""
