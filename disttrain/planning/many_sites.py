"""The lines of ``disttrain plan`` on a further worker, and on a coordinator."""

from disttrain.compression.averaging import compressor_of_mean
from disttrain.elastic.protocol.telling import WORTH_A_COORDINATOR
from disttrain.planning.choice import Situation, rounds_that_gain
from disttrain.recording.display import readable_bytes
from disttrain.strategies.auto.speedup import OneMore
from disttrain.strategies.local_updates.thin_link import ThinLinkConfig


def one_more(situation: Situation) -> str:
    """Tells nothing unless ``auto`` would make rounds that beat one machine."""
    if (rounds := rounds_that_gain(situation)) is None:
        return ""
    return OneMore.beside(len(situation.workers), situation.speed, rounds.period, situation.optimizer, situation.steps).verdict


def coordinator(situation: Situation) -> str:
    """Tells nothing unless an elastic run would gain by one."""
    signs = ThinLinkConfig().compressor
    sizes = [unit.numel for unit in situation.layout.units]
    payload, mean = (sum(map(each.payload_bytes, sizes)) for each in (signs, compressor_of_mean(signs)))
    gathered = (len(situation.workers) - 1) * payload
    if gathered < WORTH_A_COORDINATOR * mean:
        return ""
    return (
        f"in an elastic run under auto, a site uploads {readable_bytes(payload)} in a round, and downloads "
        f"{readable_bytes(gathered)}; with `disttrain coordinate`, it downloads {readable_bytes(mean)}"
    )
