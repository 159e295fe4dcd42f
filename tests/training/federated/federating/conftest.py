from tests.training.federated.federating.sites import sites as sites
