"""`dss lock`."""
