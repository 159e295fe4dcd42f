"""The hub's server."""
