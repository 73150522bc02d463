"""The `dss recover` command."""
