"""Works on the DDP and FSDP2 models of a program that was not written for disttrain, and that has no Trainer.

`watch.py` notices the models, and passes them to a *guest*. The guest of ``disttrain attach`` is in `averaging.py`, and that of
``disttrain profile`` in `trial.py`. Both exchange gradients by ``comm_hook`` or by `sharded_hook.py`. The wrappers in
``tools/attaching/`` call this package, in each process of the program.

DeepSpeed's engines are left to ``zero/``, also in a Trainer. Under ``attach``, `step_watch.py` watches the
optimizers, and `closing_lines.py` says what was gained.
"""
