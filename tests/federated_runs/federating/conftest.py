from tests.federated_runs.federating.sites import sites as sites
