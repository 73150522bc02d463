"""The SDK's cache API: reads and writes, single-flight loading, and client-side caching."""
