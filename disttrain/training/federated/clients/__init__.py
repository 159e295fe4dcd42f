"""A client's model and data, as a federated algorithm sees them. Real sites and simulated ones compute by the same code.

Begin with `own_data.py`. It takes losses and gradients from `site_model.py`, and samples from `site_data.py`. `site_files.py`
lays out the vectors. `site_state.py` carries buffers and frozen weights, which `first_pass.py` finds by `checksums.py`.
"""
