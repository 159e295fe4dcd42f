"""Functions that the first release exported for topologies."""

import math
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import numpy as np
import torch
from pydantic import BeforeValidator
from torch import Tensor

from disttrain.legacy import old_strategies
from disttrain.legacy.members import degree, links
from disttrain.strategies import topology as today
from disttrain.strategies.topology import Mixing, Topology
from disttrain.strategies.topology.base import Ints, Links, Periodic, both_ways

INSTEAD = {
    "base_graph complete exponential hypercube ring star torus one_peer_exponential random_matching random_push": (
        "build a topology from its config, as in RingConfig().build(n)"
    ),
    "from_edges from_networkx": "write EdgesConfig(edges=…).build(n)",
    "one_peer_hypercube OnePeerHypercubeConfig": "write BaseGraphConfig(), which has the same rounds",
    "in_sites": "set strategy.group_size, with which a topology connects the groups",
    "Push": "write Mixing",
    "damped": "write Mixing(mixing.senders, mixing.weights * rate)",
    "restrict": "write mixing.only(alive[:, None] & alive[mixing.senders])",
    "edge_colouring matchings": "the rounds of base_graph and random_matching are matchings already",
    "plot_topology": "draw round(t).matrix()",
}


def base_graph(n: int, k: int = 1) -> Topology:
    return today.BaseGraphConfig(k=k).build(n)


def complete(n: int) -> Topology:
    return today.CompleteConfig().build(n)


def exponential(n: int) -> Topology:
    return today.ExponentialConfig().build(n)


def hypercube(n: int) -> Topology:
    return today.HypercubeConfig().build(n)


def ring(n: int) -> Topology:
    return today.RingConfig().build(n)


def star(n: int) -> Topology:
    return today.StarConfig().build(n)


def torus(n: int, rows: int | None = None) -> Topology:
    return today.TorusConfig().build(n) if rows is None else old_strategies.torus(n, rows)


def one_peer_exponential(n: int) -> Topology:
    return today.OnePeerExponentialConfig().build(n)


def one_peer_hypercube(n: int) -> Topology:
    return base_graph(n)


def _todays_name(name: Any) -> Any:
    return "base_graph" if name == "one_peer_hypercube" else name


class OnePeerHypercubeConfig(today.BaseGraphConfig):
    name: Annotated[Literal["base_graph"], BeforeValidator(_todays_name)] = "base_graph"


def random_matching(n: int, seed: int = 0) -> Topology:
    return today.RandomMatchingConfig().build(n, seed)


def random_push(n: int, k: int = 3, seed: int = 0) -> Topology:
    return today.RandomPushConfig(k=k).build(n, seed)


def from_edges(n: int, edges: Iterable[Iterable[int]]) -> Topology:
    return today.EdgesConfig(edges=[[int(end) for end in edge] for edge in edges]).build(n)


def from_networkx(graph: Any) -> Topology:
    if graph.is_directed():
        raise ValueError("a topology's graph must be undirected: use graph.to_undirected()")
    return from_edges(graph.number_of_nodes(), graph.edges())


class Push(Mixing):
    @classmethod
    def equally(cls, size: int, receivers: Ints, senders: Ints) -> Self:
        """Returns the round in which every sender keeps as much as each of its receivers gets."""
        return cls.of(size, Links(receivers, senders, 1 / (1 + np.bincount(senders, minlength=size))[senders]))


def damped(mixing: Mixing, rate: float) -> Mixing:
    return mixing if rate == 1 else Mixing(mixing.senders, mixing.weights * rate)


def restrict(mixing: Mixing, alive: Tensor) -> Mixing:
    if not mixing.is_symmetric:
        raise ValueError("a one-way round cannot go on without some workers: use base_graph or random_matching")
    return mixing.only(alive[:, None] & alive[mixing.senders])


def edge_colouring(n: int, edges: Ints) -> list[Ints]:
    """Divides edges into few matchings: a round robin for a complete graph, else by swapping colours along paths."""
    pairs = sorted((min(edge), max(edge)) for edge in edges.tolist())
    if len(pairs) == n * (n - 1) // 2:
        site_slots = n - 1 + n % 2
        colours = [(2 * i if j == site_slots else i + j) % site_slots for i, j in pairs]
    else:
        peers: list[dict[int, int]] = [{} for _ in range(n)]  # each worker's peer by colour
        most = int(np.bincount(edges.ravel()).max(initial=0))
        for i, j in pairs:
            colour = _free(peers[i], peers[j])
            if colour >= most and (freed := _make_free(peers, i, j)) is not None:
                colour = freed
            peers[i][colour] = j
            peers[j][colour] = i
        colours = [next(colour for colour, peer in peers[i].items() if peer == j) for i, j in pairs]
    return [np.array(pairs, np.int64)[np.array(colours) == colour] for colour in sorted(set(colours))]


def _free(*ends: dict[int, int]) -> int:
    return next(colour for colour in count() if not any(colour in used for used in ends))


def _make_free(peers: list[dict[int, int]], i: int, j: int) -> int | None:
    at_i, at_j = _free(peers[i]), _free(peers[j])
    path = [j]
    while (following := peers[path[-1]].get((at_i, at_j)[len(path) % 2 == 0])) is not None:
        path.append(following)
    if path[-1] == i:
        return None
    for worker in path:
        peers[worker].update({new: peers[worker].pop(old) for old, new in ((at_i, at_j), (at_j, at_i)) if old in peers[worker]})
    return at_i


def matchings(topology: Topology) -> Topology:
    if not topology.symmetric or topology.period is None:
        raise ValueError(f"only the edges of a fixed, symmetric topology can be coloured, and {topology.name} is not one")
    receivers, senders, _ = links(topology)
    coloured = edge_colouring(topology.size, np.unique(np.sort(np.stack([receivers, senders], 1)), axis=0))
    return Periodic(f"matchings of {topology.name}", topology.size, *(both_ways(each, 0.5) for each in coloured))


def plot_topology(topology: Topology, picture: Path | str, rounds: int = 8, layout: str = "circular") -> None:
    """Draws the first rounds. The workers stand on a circle, or with ``layout="spring"`` where networkx puts them."""
    from matplotlib.figure import Figure

    shown = min(rounds, topology.period or rounds)
    angles = 2 * np.pi * np.arange(topology.size) / topology.size
    places = np.stack([np.cos(angles), np.sin(angles)], 1)
    if layout == "spring":
        import networkx

        graph = networkx.from_numpy_array(sum(topology.round(t).matrix() for t in range(shown)))
        places = np.array(list(networkx.spring_layout(graph, seed=0).values()))
    columns = min(shown, 4)
    figure = Figure(figsize=(max(3 * columns, 5), 3 * math.ceil(shown / columns) + 0.5), layout="constrained")
    for t in range(shown):
        axes = figure.add_subplot(math.ceil(shown / columns), columns, t + 1, aspect="equal", title=f"round {t}")
        axes.set_axis_off()
        axes.scatter(*places.T)
        for receiver, sender, weight in zip(*topology.round(t).links, strict=True):
            style = {"arrowstyle": "-" if topology.symmetric else "->", "linewidth": 0.5 + 3 * weight}
            axes.annotate("", places[receiver], places[sender], arrowprops=style)
    figure.suptitle(f"{topology.name}: {topology.size} workers, degree {degree(topology)}")
    figure.savefig(picture, dpi=120)


def in_sites(mixing: Mixing, members: int) -> Mixing:
    """Expands a round between groups to their ``members``. Each member receives from its counterparts in the other groups."""
    places = torch.arange(members, device="cpu")[None, :, None]
    senders = (mixing.senders[:, None] * members + places).flatten(0, 1)
    return Mixing(senders, mixing.weights.repeat_interleave(members, 0))
