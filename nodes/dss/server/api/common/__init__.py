"""What all routes share: authorization, request parsing, errors and the stream protocol."""
