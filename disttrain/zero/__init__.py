"""The route for DeepSpeed's ZeRO-1, 2 and 3. It hands ZeRO's two collectives to `strategies/full_shard/`.

DeepSpeed keeps its engine, its optimizer and its checkpoints, so no driver runs here. It has no public seams. `support.py` lists
the inner functions that we use, and the versions and settings that are supported.

Begin with `route.py`, which `attach.py` gives to the engines and Trainers of ``disttrain.attach``.

- ZeRO-3 divides each parameter among all processes. `stage3_gradients.py` and `stage3_weights.py` are for it, and
  `gathered_parameters.py` spares it a broadcast.
- ZeRO-1 and 2 divide the flat vector of each group of parameters, which `flat_groups.py` describes. `flat_gradients.py` and
  `flat_weights.py` are for them. `flat_sums.py` has a host's sums of their gradients, and
  `streams.py` orders those kernels between a model's streams.
- `accumulated.py` notices if a loop changes DeepSpeed's gradients between the passes of a step.
- `backend.py` reaches the collectives that DeepSpeed still makes itself.

DeepSpeed is imported only inside functions, which run once the program has imported it.
"""
