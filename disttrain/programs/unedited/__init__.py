"""Works on the DDP and FSDP2 models of a program that was not written for disttrain, and that has no Trainer.

`watch.py` notices the models, and passes them to a *guest*. The guest of ``disttrain attach`` is in `averaging.py`, and that of
``disttrain profile`` in `trial.py`. Both exchange gradients by ``comm_hook`` or by `routes/hybrid/route.py`. The wrappers in
``programs/attaching/`` call this package, in each process of the program.

DeepSpeed's engines are left to ``routes/deepspeed/``, also in a Trainer. Under ``attach``, `routes/optimizer_steps.py` watches
the optimizers, and `routes/account.py` says what was gained.
"""
