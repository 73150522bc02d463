"""Definitions that every layer, including the SDK, may import."""
