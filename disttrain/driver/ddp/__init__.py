"""The seams of torch's DDP."""
