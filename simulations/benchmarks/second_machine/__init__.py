"""What a second machine gains over a thin link, beside fair baselines and other methods."""
