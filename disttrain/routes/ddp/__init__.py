"""Connects a strategy to torch's ``DistributedDataParallel``, so that DDP sends only what the strategy wants.

Begin with `route.py`. Under ``quantized``, a bucket of gradients goes this way:

1. ``DDPRoute.reduce``, the communication hook, gets it from DDP.
2. `../routes/gradient_jobs.py` collects a few buckets, and queues a job on the strategy's lane.
3. That job calls ``reduce_in_place`` of `strategies/compressed.py`.
4. `compression/means/pipelines.py` waits until it has all gradients of a message.
5. `compression/means/pipelines.py` compresses the message, exchanges it, and decodes the mean into the gradients. If a host has
   several workers, ``ByParts`` first reduce-scatters among them, and `compression/means/compressed_mean.py` exchanges each part.
6. The last job completes the futures of all buckets, for which DDP waits at the end of backward.

`wrapper.py` turns DDP's syncs of gradients and buffers on and off. `join.py` makes DDP's ``join()`` work under strategies that
exchange no gradients. `saved_buckets.py` finds the gradients in a bucket, and `driver/model_state/bucket_strides.py` keeps
``channels_last`` from scrambling them. `earlier_means.py` keeps the mean of a step's earlier passes out of the buckets.
"""
