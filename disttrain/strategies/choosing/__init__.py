"""What ``auto`` and ``disttrain plan`` choose by: measurements, the rounds that fit them, and what such rounds are worth."""
