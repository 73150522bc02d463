"""This node's partition replicas: their creation, leadership and moves, and routing to them."""
