"""Environment variables for Hugging Face's libraries, which read them at import: that may have been in the kit's server."""

import importlib
import os
import sys


def set_variables(variables):
    os.environ |= variables
    for name in ("huggingface_hub.constants", "datasets.config"):
        if name in sys.modules:
            importlib.reload(sys.modules[name])
    if downloads := sys.modules.get("huggingface_hub.file_download"):  # before 1.0, it keeps a copy of the address
        downloads.HUGGINGFACE_CO_URL_TEMPLATE = sys.modules["huggingface_hub.constants"].HUGGINGFACE_CO_URL_TEMPLATE
