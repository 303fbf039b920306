"""Uses both APIs with the stock gRPC client for Python, and with code that is generated from proto/."""
