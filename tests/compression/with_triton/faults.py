"""Plants a fault in the source of some kernels."""

import importlib.util
from pathlib import Path


def with_a_fault(kernels, right, wrong, folder):
    """Returns a copy of the module ``kernels``. Triton reads a kernel's source, so the copy needs a file."""
    source = Path(kernels.__file__).read_text(encoding="utf-8")
    assert right in source
    file = folder / "faulty_kernels.py"
    file.write_text(source.replace(right, wrong), encoding="utf-8")
    spec = importlib.util.spec_from_file_location(file.stem, file)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
