"""Keeps weights and buffers right, whatever a script does to them."""
