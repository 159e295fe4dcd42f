"""The driver's dealings with a script's optimizers."""
