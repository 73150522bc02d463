"""A document pipeline as one workflow. See examples/README.md."""
