"""``disttrain doctor --gpu``: short real runs on this machine's GPU, each compared with the CPU."""
