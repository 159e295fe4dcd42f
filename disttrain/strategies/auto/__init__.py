"""``auto``, and the grounds for its choices, by which ``disttrain plan`` goes too."""
