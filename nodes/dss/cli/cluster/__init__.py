"""The commands that start, inspect, secure and repair a cluster."""
