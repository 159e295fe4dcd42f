from tests.hosts import internet as internet
from tests.training.federated.consortium.study import study as study
