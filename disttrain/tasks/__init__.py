"""What is trained: data, models and objectives."""
