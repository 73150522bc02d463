"""`dss backup` and `dss restore`."""
