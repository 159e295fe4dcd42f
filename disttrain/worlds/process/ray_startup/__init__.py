"""The folder that a Ray head of our own gets on its search path."""
