"""Fixtures that run the product's real code in the test's own process."""
