"""What all commands share: options, connections to the nodes, and output."""
