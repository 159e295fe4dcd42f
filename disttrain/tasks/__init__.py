"""The three parts of a training task, each of which a config chooses by name: data, models and objectives.

``data`` loads a corpus, ``models`` builds a module that fits it, and ``objectives`` turns a module and a batch into a loss. In
each package, begin with ``base.py``, which has the interface. ``huggingface_files.py`` downloads models and tokenizers.
"""
