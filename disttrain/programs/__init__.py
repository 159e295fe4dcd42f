"""Works inside other people's programs, which were not written for disttrain.

- `attaching/` and `profiling/` are the commands ``disttrain attach`` and ``disttrain profile``, which start such a program.
- `unedited/` runs in each of its processes. It notices the program's models, and gives them their routes.
- `trainers/` hooks a driver into the Trainers of transformers, TRL and Lightning.
"""
