"""`dss demo`: simulates a small web shop through the public SDK, to give the console live data."""
