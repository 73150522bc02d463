"""`dss queue` and `dss worker`."""
