"""Runs real workers over an emulated network: namespaces on this machine, joined by links of a given bandwidth."""
