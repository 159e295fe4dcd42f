"""Takes Ray's requests to the clouds' metadata addresses out of every process that has this folder on its path.

A head makes them when it starts, even with its usage statistics off. It runs in processes of its own, which no fixture reaches.
"""

import sys
from importlib.machinery import PathFinder


class WithoutMetadataRequests:
    def find_spec(self, name, path=None, target=None):
        is_the_module = name.startswith("ray.") and name.endswith(".usage_lib")  # its package differs between versions
        spec = PathFinder.find_spec(name, path) if is_the_module else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_replace(module):
            execute(module)
            module.get_cloud_from_metadata_requests = lambda: "unknown"

        spec.loader.exec_module = execute_and_replace
        return spec


sys.meta_path.insert(0, WithoutMetadataRequests())
