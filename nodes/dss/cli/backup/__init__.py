"""`dss backup`, `dss restore` and `dss queue restore`."""
