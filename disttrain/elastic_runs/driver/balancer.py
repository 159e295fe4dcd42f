"""Load balancing in an elastic run. It has all that differs from `driver/balance/balancer.py`.

Workers come and go, so nobody knows beforehand whose updates a mean will have. Each update therefore carries its worker's work,
and the mean is weighted by that. A run that starts again numbers its workers anew, so saved speeds and shares do not apply.
"""

from collections.abc import Mapping
from typing import Any

from disttrain.driver.balance.balancer import Balancer


class ElasticBalancer(Balancer):
    def count_by_data(self, importance: Mapping[int, float], samples: int, batch_size: int) -> None:
        """Weighs this worker by the size of its own data. ``importance`` needs only this worker's entry."""
        self.table.importance = importance
        super().count_by_data(importance, samples, batch_size)

    def _scales_gradients(self) -> bool:
        return False

    def _reports_work(self, step: int) -> bool:
        """Returns True among equal workers too, because all payloads must have one size."""
        return self.measures or super()._reports_work(step)

    @property
    def _may_skip(self) -> bool:
        """Whether this worker can skip steps. The driver skips them itself if the loop does not ask."""
        return not self.skip_obstacle

    def _restore_step(self, saved: Mapping[str, Any]) -> None:
        """Does nothing, because the driver's counter has the run's step already."""

    def _has_the_workers_of(self, saved: Mapping[str, Any]) -> bool:
        return False

    def _resume_shares(self) -> None:
        self.table.change_shares(self.step + 1, {})
        super()._resume_shares()
