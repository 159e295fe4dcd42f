"""disttrain's strategies inside other people's training loops."""
