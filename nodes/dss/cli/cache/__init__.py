"""`dss cache`."""
