from tests.federated_runs.consortium.study import study as study
from tests.hosts import internet as internet
