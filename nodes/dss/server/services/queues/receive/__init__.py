"""The receive path: leasing messages to consumers, and settling them."""
