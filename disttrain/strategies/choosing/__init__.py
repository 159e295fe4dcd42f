"""The grounds for the choices of ``auto`` and ``disttrain plan``: measurements, the rounds that fit them, and their worth."""
