"""The mean that a run's owner has chosen. It stands in the store, so a spare or restarted coordinator cannot forget it."""

from pydantic import ValidationError

from disttrain.compression.robust import PLAIN, MeanConfig
from disttrain.elastic.protocol.connection import Connection
from disttrain.elastic.protocol.messages import Record
from disttrain.elastic.protocol.run_state import RunState
from disttrain.errors import UserError
from disttrain.log import logger

PREFIX = "averaging/"


class OwnersMean:
    """Stores the ``given`` mean, if any, and warns whenever the run's mean cannot protect it."""

    def __init__(self, run_state: RunState, given: MeanConfig | None) -> None:
        own = run_state.connection
        self._connection = Connection(own.store, own.patience, own.clock)  # outside the folder of this attempt
        self._config, self._shortfall = PLAIN, ""
        if given is not None and given != self._stored():
            self._store(given)
            if run_state.coordinator is not None:
                logger.warning(f"another coordinator may still act, with the earlier mean: end it, so that {given} holds")
        self.read()

    def read(self) -> MeanConfig:
        if (config := self._stored()) != self._config:
            self._config = config
            logger.info(f"this run takes {config}")
            if not config.is_plain and not self._connection.store.is_private:
                logger.warning("this run is not private, so sites take the plain mean in rounds that they close themselves: "
                               "while no coordinator acts, and for gossip, their own compressor or tiny updates")  # fmt: skip
        return config

    def note(self, record: Record) -> None:
        """Tells when rounds begin or cease to have too few sites."""
        if record.mean is None:
            return
        num_sites = sum(map(bool, record.mean.work or ())) or len(record.contributions)
        if (shortfall := self._config.shortfall(num_sites)) and shortfall != self._shortfall:
            logger.warning(f"step {record.step}: {shortfall}; it protects less until more take part")
        elif self._shortfall and not shortfall:
            logger.info(f"step {record.step}: the {self._config.rule} mean has enough sites")
        self._shortfall = shortfall

    def _store(self, config: MeanConfig) -> None:
        connection, data = self._connection, config.model_dump_json(exclude_defaults=True).encode()
        while not connection.create(f"{PREFIX}{connection.first_free(PREFIX, 0)}", data):
            pass

    def _stored(self) -> MeanConfig:
        if not (count := self._connection.first_free(PREFIX, 0)):
            return PLAIN
        try:
            return MeanConfig.model_validate_json(self._connection.get(f"{PREFIX}{count - 1}") or b"")
        except ValidationError:
            raise UserError("the run takes a mean that this host does not know: install the newest disttrain") from None
