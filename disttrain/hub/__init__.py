"""The log of an elastic run: `protocol/` has its rounds, and `store/` the hubs and buckets that keep it. No torch in here."""
