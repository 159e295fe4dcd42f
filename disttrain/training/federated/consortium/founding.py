"""The owner's work before the first round: it waits for the first sites, decides the run's model, and gets its first weights."""

from collections.abc import Callable, Mapping
from typing import Any

from disttrain.config import RunConfig
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.federated.model_layout import ModelLayout
from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.pieces import Streams
from disttrain.recording.run_folder import RunFolder, read_metrics
from disttrain.training.federated.consortium.messages import Call, ModelSpec, SiteOffer, own_folder, put_if_it_fits
from disttrain.training.federated.consortium.model_parts import ModelParts
from disttrain.training.federated.consortium.run_model import RunModel, built_by_the_owner, empty_vectors, received_model, spec_of
from disttrain.training.federated.consortium.site_list import SiteList

SECONDS_BETWEEN_LOOKS = 0.2


class Founding:
    """Fills in the names of ``site_list``. ``post`` writes a call.

    Attributes:
        uploads: the folders in which sites were asked to put their first weights. A restarted owner needs these until it has
            saved a state.
    """

    def __init__(
        self, config: RunConfig, folder: RunFolder, connection: Connection, site_list: SiteList, post: Callable[[Call], None]
    ) -> None:
        assert config.federated is not None
        self._config, self._section, self._folder = config, config.federated, folder
        self._connection, self._site_list, self._post = connection, site_list, post
        self._earlier_calls = connection.first_free("call/", 0)
        self.uploads: list[str] = []

    def await_the_model(self, metadata: Mapping[str, Any]) -> RunModel | None:
        """Waits for the first sites, unless an earlier process has. Returns None if the run is stopped meanwhile.

        Each site describes its model in an *offer*. The majority decides, and sites with another model then leave.
        """
        if (
            offer := self._earlier_offer(metadata) or self._site_list.await_offer(1 if metadata else self._section.clients)
        ) is None:
            return None
        model = built_by_the_owner(self._config, task) if (task := offer.as_task()) else None
        spec = spec_of(offer) if model is None else model.spec
        parts = self._parts_of_the_sites(spec, metadata) if model is None else model.parts
        if parts is not None:  # before the spec, upon which sites with another model leave
            put_if_it_fits(self._connection, "parts", parts, lambda: self._site_list.is_to_stop)
        self._connection.create("model", spec.encode())
        if metadata:
            self._recall_the_names(metadata)
        elif not self._site_list.await_founders(self._section.clients, spec):
            return None
        if model is None and metadata:
            layout = ModelLayout.decode(metadata["layout"].encode())
            return RunModel.of_own_code(offer, layout, empty_vectors(layout))
        return model or self._fetch_the_model(spec)

    def _parts_of_the_sites(self, spec: ModelSpec, metadata: Mapping[str, Any]) -> ModelParts | None:
        """Returns the tensors of the sites' own model, as a site has listed them, or else those in the owner's state."""
        for worker in self._site_list.fitting(spec):
            parts = self._site_list.read(ModelParts, worker, "parts")
            if parts is not None and parts.layout.digest == spec.shapes:
                return parts
        return ModelParts(layout=ModelLayout.decode(metadata["layout"].encode())) if "layout" in metadata else None

    def _earlier_offer(self, metadata: Mapping[str, Any]) -> SiteOffer | None:
        if "offer" in metadata:
            return SiteOffer.decode(metadata["offer"].encode())
        # A fresh connection reads the run's first log. Version 0.2 has kept the task only there.
        log = Connection(self._connection.store, self._connection.timeouts) if metadata else self._connection
        return ModelSpec.decode(data).offer if (data := log.get("model")) else None

    def _recall_the_names(self, metadata: Mapping[str, Any]) -> None:
        names = metadata.get("sites") or self._names_in_the_records()
        if self._earlier_calls:  # the open round may have admitted further sites
            names = max(names, list(Call.decode(self._connection.await_object(f"call/{self._earlier_calls - 1}")).sites), key=len)
        self._site_list.names = names

    def _names_in_the_records(self) -> list[str]:
        lines = read_metrics(self._folder.rounds) if self._folder.rounds.is_file() else ()
        if not (named := [line["names"] for line in lines if isinstance(line.get("names"), dict)]):
            raise UserError(f"{self._folder.rounds} lacks the sites' names, and the run needs them: restore it")
        return list(named[-1].values())

    def _fetch_the_model(self, spec: ModelSpec) -> RunModel | None:
        """Asks the first site for its weights, and the next one too if that has left, has failed, or takes long."""
        connection, site_list = self._connection, self._site_list
        asked: dict[int, bool] = {}  # whether each worker may still send them
        next_at = 0.0
        while not site_list.is_to_stop:
            there = site_list.fitting(spec)
            is_due = connection.clock.monotonic() > next_at or not any(asked.get(worker) for worker in there)
            if is_due and (others := [worker for worker in there if worker not in asked]):
                asked[others[0]], next_at = True, connection.clock.monotonic() + connection.timeouts.stuck
                self._post(Call(round=1, asked=tuple(asked), sites=tuple(site_list.names), held="", wants_model=True))
            for worker in [worker for worker, may_send in asked.items() if may_send]:
                try:
                    if (model := received_model(Streams(connection), site_list, worker, spec.offer)) is not None:
                        self.uploads = [f"{own_folder(each)}model/" for each in asked]
                        return model
                except ValueError as error:
                    asked[worker] = False
                    logger.warning(f"the first weights of site {site_list.name_of(worker)} {error}: another site must send them")
            connection.wait_for(lambda: site_list.is_to_stop, SECONDS_BETWEEN_LOOKS)
        return None
