"""The tables that the command prints. All times are modelled."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from simulations.benchmarks.gpu_step.case import TORCHS_MUON, Case
from simulations.benchmarks.gpu_step.cells import CELLS, Step
from simulations.benchmarks.gpu_step.results import Check, Counts, Result, Times, Work
from simulations.benchmarks.gpu_step.trace import OWN_GPU
from simulations.shared.tables import markdown

MOST_ROWS = 25


def name_of(case: Case) -> str:
    if case.zero:
        return f"{case.model}, ZeRO-{case.zero}"
    if case.full_shard:
        return f"{case.model}, full shard"
    return f"{case.model}, {'hybrid shard' if case.sharded else 'whole'}"


def times_table(rows: Sequence[tuple[Result, Result, Result]]) -> str:
    """Each row has the results of the strategy, of the same with ``delay=1``, and of torch alone."""
    heads = ["model", "GPUs", "Gbit/s", "modelled step, s", "limit", "step ÷ limit", "with `delay=1`", "torch in bf16"]
    lines = []
    for ours, delayed, by_torch in rows:
        for link, times in ours.times.items():
            numbers = [times.step_seconds, times.limit_seconds, times.ratio]
            numbers += [other.times[link].step_seconds for other in (delayed, by_torch)]
            lines.append([name_of(ours.case), _gpus(ours.case), str(link), *(f"{number:.2f}" for number in numbers)])
    return markdown(heads, lines)


def full_shard_table(rows: Sequence[tuple[Result, Result, Result]]) -> str:
    """Each row has the results of a strategy, of torch's full shard, and of that with ``reshard_after_forward=gpus``."""
    heads = ["model", "GPUs", "Gbit/s", "modelled step, s", "limit", "torch's full shard", "with `reshard_after_forward`"]
    heads += ["bits for each parameter (torch's)", "launches of the exchange", "reserved GB (torch's)", "of those, the copy"]
    lines = []
    for ours, by_torch, in_hosts in rows:
        has_a_copy = ours.case.settings.get("weight_bits") != "no_copy"
        copy_bytes = 2 * ours.case.hosts * ours.memory.parameters * has_a_copy
        for link, times in ours.times.items():
            seconds = [times.step_seconds, times.limit_seconds, *(each.times[link].step_seconds for each in (by_torch, in_hosts))]
            reserved = [each.memory.reserved[link].total() / 1e9 for each in (ours, by_torch)]
            line = [ours.case.model, _gpus(ours.case), str(link), *(f"{number:.2f}" for number in seconds)]
            line += [f"{_bits(ours):.2f} ({_bits(by_torch):.1f})", f"{ours.counts.launches['exchange']:,}"]
            lines.append([*line, f"{reserved[0]:.1f} ({reserved[1]:.1f})", f"{copy_bytes / 1e9:.1f}"])
    return markdown(heads, lines) + _rate_line(rows[0][0].case)


def _rate_line(case: Case) -> str:
    if not case.full_shard or case.is_torch_alone:
        return ""
    return f"\n\nThe weights' changes have the bits that were measured for a learning rate of {case.learning_rate:g}."


def zero_table(rows: Sequence[tuple[Result, Result]]) -> str:
    """Each row has the results of a strategy, and of DeepSpeed alone. Its figures stand in brackets."""
    heads = ["model", "GPUs", "Gbit/s", "modelled step, s", "bits for each parameter", "launches beside the model's"]
    heads += ["allocated GB", "reserved GB"]
    lines = []
    for results in rows:
        case = results[0].case
        for link in results[0].times:
            cells = [
                [f"{each.times[link].step_seconds:.2f}" for each in results],
                [f"{_bits(each):.1f}" for each in results],
                [f"{each.counts.launches.total() - each.counts.launches['model']:,}" for each in results],
                [f"{each.memory.allocated / 1e9:.1f}" for each in results],
                [f"{each.memory.reserved[link].total() / 1e9:.1f}" for each in results],
            ]
            lines.append([name_of(case), _gpus(case), str(link), *(f"{ours} ({theirs})" for ours, theirs in cells)])
    return markdown(heads, lines) + _rate_line(rows[0][0].case)


def _bits(result: Result) -> float:
    """Returns what a host sends to the others in a step, for each trained parameter of the whole model."""
    return 8 * result.counts.bytes_by(between_hosts=True) / (result.memory.parameters * result.case.num_shards)


def counts_table(results: Sequence[Result]) -> str:
    heads = ["model", "GPUs", "launches of the exchange", "its memory traffic, GB", "reads", "early ones"]
    heads += ["through the host's memory, MB", "between hosts by nccl, MB", "by gloo, MB"]
    return markdown(heads, [[name_of(each.case), _gpus(each.case), *_counts_line(each.counts)] for each in results])


def rounds_table(rows: Sequence[tuple[Result, Result]]) -> str:
    """Each row has the result of a strategy with rounds over one link, and that of a host alone."""
    heads = ["model", "GPUs", "strategy", "host's memory ÷ between hosts", "steps that the link needs", "period"]
    lines = []
    for result, alone in rows:
        case, counts = result.case, result.counts
        (times,), (lone,) = result.times.values(), alone.times.values()
        exchanged = 2 * counts.bytes_by("gloo", between_hosts=True)  # as much is received as is sent
        in_memory = case.gpus * (counts.host_bytes + counts.bytes_by("gloo", between_hosts=False))
        numbers = [f"{in_memory / exchanged:.2f}", f"{times.link_seconds / lone.step_seconds:.1f}", str(case.period)]
        lines.append(
            [name_of(case), _gpus(case), f"`{case.strategy}`", *numbers, f"{times.step_seconds / lone.step_seconds:.2f}"]
        )
    return markdown([*heads, "step ÷ that of a host alone"], lines)


def memory_table(columns: Sequence[Sequence[Result]]) -> str:
    """Each column begins with DDP's result. The cells have the bytes for each parameter above its peak."""
    lines = []
    for results in list(zip(*columns, strict=True))[1:]:
        above = [_allocated_above(result, column[0]) for result, column in zip(results, columns, strict=True)]
        lines.append([_strategy(results[0].case), *(f"{each:.1f}" for each in above)])
    return markdown(["strategy", *(_gpus(column[0].case) for column in columns)], lines)


def _allocated_above(result: Result, baseline: Result) -> float:
    return result.memory.allocated_per_parameter - baseline.memory.allocated_per_parameter


def reserved_table(rows: Sequence[tuple[Result, Result, Result | None]]) -> str:
    """Each row has the results of a strategy, of torch alone in bf16, and for a whole model of plain DDP."""
    heads = ["model", "GPUs", "Gbit/s", "reserved bytes for each parameter held", "above torch in bf16", "above plain DDP"]
    heads += ["allocated above torch", "modelled step, s (torch's)", "own communicators", "all (torch's)"]
    lines = []
    for ours, by_torch, plain in rows:
        for link, times in ours.times.items():
            reserved = ours.memory.reserved_per_parameter(link)
            line = [name_of(ours.case), _gpus(ours.case), str(link), f"{reserved:.2f}"]
            line += [f"{reserved - each.memory.reserved_per_parameter(link):.2f}" if each else "" for each in (by_torch, plain)]
            line.append(f"{_allocated_above(ours, by_torch):.2f}")
            line.append(f"{times.step_seconds:.3f} ({by_torch.times[link].step_seconds:.3f})")
            line += [str(len(ours.own_communicators)), f"{len(ours.communicators)} ({len(by_torch.communicators)})"]
            lines.append(line)
    return markdown(heads, lines)


def pcie_table(rows: Sequence[Sequence[Result]]) -> str:
    """Each row has the results of one strategy on one host, for several cards with their buses."""
    heads = ["strategy", "sent by each GPU, MB", "launches of the exchange", "its memory traffic, GB"]
    heads += [f"modelled step on {result.case.card} at {result.case.bus:g} GB/s, s" for result in rows[0]]
    lines = []
    for results in rows:
        counts = results[0].counts
        numbers = [counts.bytes_by("nccl") / 1e6, counts.launches["exchange"], counts.memory_bytes["exchange"] / 1e9]
        seconds = [f"{times.step_seconds:.2f}" for result in results for times in result.times.values()]
        lines.append([_strategy(results[0].case), *(f"{number:,.0f}" for number in numbers), *seconds])
    return markdown(heads, lines)


def models_table(rows: Sequence[Sequence[Mapping[str, Step]]]) -> str:
    """Each row has a model's steps by cell, under each of the strategies. Launches and bits are those of the last strategy."""
    names = list(rows[0][0])
    clusters = {CELLS[name].cluster: name for name in names}
    heads = ["model, ms of computing", *(CELLS[name].title for name in names)]
    heads += [f"launches on {' / '.join(clusters)}", "bits for each parameter"]
    lines = []
    for row in rows:
        ours = [row[-1][name] for name in clusters.values()]
        case = ours[0].result.case
        line = [f"{case.model}, {1e3 * case.shapes.step_seconds:.0f}"]
        line += [" / ".join(f"{1e3 * steps[name].seconds:.1f}" for steps in row) for name in names]
        line.append(" / ".join(f"{step.launches:,}" for step in ours))
        line.append(" / ".join(f"{step.bits:.2f}" for step in ours))
        lines.append(line)
    strategies = " / ".join(_strategy(steps[names[0]].result.case) for steps in rows[0])
    return f"The modelled ms of a step under {strategies}:\n\n{markdown(heads, lines)}"


def optimizers_table(results: Sequence[Result]) -> str:
    """Each result has one link. One of them is that of torch's Muon."""
    heads = ["optimizer", "its launches", "its modelled ms of the GPU", "modelled step, ms", "÷ that of torch's Muon"]
    by_name = {result.case.optimizer: times for result in results for times in result.times.values()}
    lines = []
    for result in results:
        times = by_name[result.case.optimizer]
        numbers = [result.counts.launches["optimizer"], 1e3 * times.gpu_seconds["optimizer"], 1e3 * times.step_seconds]
        line = [f"`{result.case.optimizer}`", *(f"{number:,.0f}" for number in numbers)]
        line.append(f"{times.step_seconds / by_name[TORCHS_MUON].step_seconds:.2f}")
        lines.append([*line, f"{result.memory.allocated / 1e9:.1f}"])
    return markdown([*heads, "peak without activations, GB"], lines)


def _strategy(case: Case) -> str:
    name = " ".join([case.strategy, *(f"{key}={value}" for key, value in case.settings.items())])
    return f"`{name}`"


def _counts_line(counts: Counts) -> list[str]:
    sent = [counts.host_bytes, counts.bytes_by("nccl", between_hosts=True), counts.bytes_by("gloo", between_hosts=True)]
    numbers = [counts.launches["exchange"], counts.memory_bytes["exchange"] / 1e9, len(counts.reads), len(counts.early_reads)]
    return [f"{number:,.0f}" for number in (*numbers, *(num_bytes / 1e6 for num_bytes in sent))]


def _gpus(case: Case) -> str:
    return f"{case.hosts} × {case.gpus}"


def summary(result: Result) -> Iterator[str]:
    """Yields the tables of a single case."""
    yield counts_table([result]) + _rate_line(result.case)
    heads = ["Gbit/s", "modelled step, s", "limit", "step ÷ limit", "the link's time"]
    numbers = {
        link: (each.step_seconds, each.limit_seconds, each.ratio, each.link_seconds) for link, each in result.times.items()
    }
    yield markdown(heads, [[str(link), *(f"{number:.3f}" for number in line)] for link, line in numbers.items()])
    memory = result.memory
    heads = ["allocated, GB", *(f"reserved at {link} Gbit/s" for link in memory.reserved)]
    line = [f"{each / 1e9:.2f}" for each in (memory.allocated, *(by_stream.total() for by_stream in memory.reserved.values()))]
    heads += ["communicators", "own ones", "unaligned messages", "their MB", "threads on other GPUs"]
    numbers = [len(result.communicators), len(result.own_communicators), result.counts.unaligned_messages.total()]
    numbers += [result.counts.unaligned_bytes.total() / 1e6, len(result.threads_on_other_gpus)]
    yield markdown(heads, [[*line, *(f"{number:,.0f}" for number in numbers)]])


def races_table(check: Check) -> str:
    if not check.races:
        return "The sanitizer has found no race."
    lines = [[str(race.second), str(race.first), str(number)] for race, number in check.races.most_common(MOST_ROWS)]
    return markdown(["access", "does not wait for", "number"], lines)


def explanation(result: Result) -> Iterator[str]:
    """Yields the tables that say where a case's launches, memory and time go."""
    counts = result.counts
    lines = [
        [owner, f"{number:,}", f"{counts.memory_bytes[owner] / 1e9:,.1f}"] for owner, number in counts.launches.most_common()
    ]
    yield markdown(["owner", "launches", "memory traffic, GB"], lines)
    yield _work_table("the exchange, by function", _by_function(counts.by_place))
    yield _work_table("by line", counts.by_place)
    yield _work_table("by operation", counts.by_operation)
    yield _messages_table(counts)
    yield _communicators_table(result)
    yield _devices_table(result.devices)
    lines = [
        [read.place, read.what, read.phase, str(number), _yes(read.waits_for_link), _yes(read.is_early)]
        for read, number in Counter(counts.reads).items()
    ]
    yield markdown(["read at", "what", "phase", "number", "waits for this step's link", "early"], lines)
    if result.times:
        yield _streams_table(result.memory.reserved)
        yield _seconds_table(result.times)
    yield f"nccl's implicit order of launches is {'on' if result.launch_order else 'off'}."
    yield from result.notes


def _messages_table(counts: Counts) -> str:
    lines = []
    for route, number in counts.messages.items():
        line = [
            route.owner,
            route.transport,
            _yes(route.between_hosts),
            f"{number:,}",
            f"{counts.message_bytes[route] / 1e6:,.1f}",
        ]
        lines.append([*line, f"{counts.unaligned_messages[route]:,}", f"{counts.unaligned_bytes[route] / 1e6:,.1f}"])
    return markdown(["messages of", "by", "between hosts", "number", "MB", "unaligned", "their MB"], lines)


def _communicators_table(result: Result) -> str:
    lines = [
        [each.place, str(each.size), _yes(each.is_ours), _yes(each.is_destroyed), str(messages)]
        for each, messages in result.communicators.items()
    ]
    return markdown(["communicator connected at", "GPUs", "own", "destroyed", "messages in the step"], lines)


def _devices_table(devices: Mapping[str, Mapping[int, str]]) -> str:
    lines = [
        [thread, "its own" if gpu == OWN_GPU else f"another, cuda:{gpu}", place]
        for thread, touched in devices.items()
        for gpu, place in touched.items()
    ]
    return markdown(["thread", "touches the GPU", "first at"], lines)


def _streams_table(by_link: Mapping[int, Counter[str]]) -> str:
    streams = sum(by_link.values(), Counter[str]()).most_common(MOST_ROWS)
    lines = [[stream, *(f"{reserved[stream] / 1e9:.2f}" for reserved in by_link.values())] for stream, _ in streams]
    return markdown(["reserved GB of the stream", *(f"{link} Gbit/s" for link in by_link)], lines)


def _yes(is_true: bool) -> str:
    return "yes" if is_true else "no"


def _by_function(by_place: Mapping[str, Work]) -> dict[str, Work]:
    sums: dict[str, Work] = {}
    for place, work in by_place.items():
        function = f"{place.partition(':')[0]} {place.rpartition(' ')[2]}"
        sums[function] = Work(*map(sum, zip(work, sums.get(function, Work(0, 0, 0.0, 0.0)), strict=True)))
    return sums


def _work_table(title: str, works: Mapping[str, Work]) -> str:
    """Has the rows that cost most. The host's time of a row includes the views that were made since the launch before."""
    names = sorted(works, key=lambda name: -works[name].gpu_seconds - works[name].host_seconds)[:MOST_ROWS]
    lines = []
    for name in names:
        launches, memory_bytes, gpu_seconds, host_seconds = works[name]
        lines.append(
            [name, f"{launches:,}", f"{memory_bytes / 1e9:,.2f}", f"{1e3 * gpu_seconds:,.1f}", f"{1e3 * host_seconds:,.1f}"]
        )
    return markdown([title, "launches", "GB", "modelled ms of the GPU", "of the host"], lines)


def _seconds_table(by_link: Mapping[int, Times]) -> str:
    columns = [_named_seconds(times) for times in by_link.values()]
    names = dict.fromkeys(name for column in columns for name in column)
    lines = [[name, *(f"{1e3 * column.get(name, 0.0):,.1f}" for column in columns)] for name in names]
    return markdown(["modelled ms", *(f"{link} Gbit/s" for link in by_link)], lines)


def _named_seconds(times: Times) -> dict[str, float]:
    return {
        **times.moments,
        "the step ends": times.step_seconds,
        "the link is busy": times.link_seconds,
        **{f"the GPU works for: {owner}": seconds for owner, seconds in times.gpu_seconds.items() if seconds},
        **{f"the host works in: {thread}": seconds for thread, seconds in times.host_seconds.items()},
        **{f"the loop waits for: {cause}": seconds for cause, seconds in times.stops.items()},
    }
