"""Sales reports that are built in the background."""
