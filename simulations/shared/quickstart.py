"""Settings that train the quickstart's model with each optimizer."""

STEPS = 500
OPTIMIZERS = {
    "adamw": ("optimizer.name=adamw", "optimizer.lr=4e-3"),
    "muon": ("optimizer.name=muon",),  # at the quickstart's rates
}
