"""Cross-silo federated learning between real sites, in the log of a private run. The owner's process is the server.

Begin with `owner.py` (the server's loop) and `site.py` (a client's loop); `messages.py` and `replies.py` have what they exchange.
The owner also uses `founding.py` (before the first round), `open_round.py` (waiting for replies), `server.py` (aggregation),
`publisher.py` (uploads), `site_list.py` and `continuation.py` (restarts).
A site also uses `follower.py` (calls and the global model) and `baseline.py` (training alone).
Both use `terms.py` (settings), `run_model.py` (the first model), `states.py` (checkpoints), `run_writer.py` (metrics),
`kept_model.py` (weights), `model_parts.py` (how models differ), `data_changes.py` (a site's other data), `folders.py` and
`interruptions.py`.

The algorithms are those of ``disttrain.federated``, unchanged. `owner_command.py` starts an owner, and `taking_part.py` a site.
"""
