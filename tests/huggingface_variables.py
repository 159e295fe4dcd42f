"""Environment variables for Hugging Face's libraries, which read them at import: that may have been in the kit's server."""

import importlib
import os
import sys


def set_variables(variables):
    os.environ |= variables
    for name in ("huggingface_hub.constants", "datasets.config"):
        if name in sys.modules:
            importlib.reload(sys.modules[name])
