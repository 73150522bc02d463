"""Renders the CustomResourceDefinitions. The operator parses their objects in `dss.deploy`."""
