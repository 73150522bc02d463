"""Settings, tokens, certificates and other test data."""
