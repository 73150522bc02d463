"""The send path: the choice of a partition, limits, admission control and backpressure."""
