"""Private runs: a store that signs and seals by an object's name. `docs/explanations/keys.md` has the design."""
