from tests.hosts import internet as internet
from tests.training.consortium.study import study as study
