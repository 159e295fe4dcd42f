"""Does ``disttrain profile`` name a planted cause, and are its step times those of whole runs? It needs root.

    sudo python -m simulations.checks.check_profile causes
    sudo python -m simulations.checks.check_profile times

Two emulated hosts run `plain_program.py` under torchrun, with one worker each.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Any

from disttrain.cli.emulation.network import INTERFACE, Network, check_machine, isolated, parse_link
from disttrain.core.log import write_line
from disttrain.programs.profiling.findings import SETTINGS

PROGRAM = str(Path(__file__).with_name("plain_program.py"))
DISTTRAIN = [sys.executable, "-m", "disttrain"]
FAST = "20gbit"
PLANTED = {
    "network": ("100mbit", []),
    "input": (FAST, ["--loading", "0.15"]),
    "slower workers": (FAST, ["--straggling", "0.15"]),
    "none": (FAST, []),
}
"""For each cause, the link and the program's options."""
STEADY_WORK = ["--sleep", "0.3"]
"""An emulated link runs on the workers' cores. Without this, even the fast one takes nearly the share that counts as a cause."""
LINKS = ("50mbit", "500mbit")
WHOLE_RUNS = {"own": ([], []), "none": ([], ["--no-exchange"])} | {
    name: ([*DISTTRAIN, "attach", *settings.split()], []) for name, settings in SETTINGS.items() if settings
}
"""For each exchange, the words before torchrun and the program's options."""
_ports = count(29500)


def on_both_hosts(network: Network, before: Sequence[str], options: Sequence[str]) -> Any:
    """Runs the program, and returns the JSON value that the first host has printed."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--master-addr=10.77.0.1"]
    torchrun.append(f"--master-port={next(_ports)}")
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": INTERFACE}
    commands = [network.inside(host, [*before, *torchrun, f"--node-rank={host}", PROGRAM, *options]) for host in range(2)]
    hosts = [subprocess.Popen(each, env=environment, stdout=subprocess.PIPE, text=True) for each in commands]
    outputs = [each.communicate()[0] for each in hosts]
    if any(each.returncode for each in hosts):
        raise RuntimeError(f"the hosts have ended with {[each.returncode for each in hosts]}")
    return json.loads(outputs[0])


def profiled(network: Network, link: str, options: Sequence[str]) -> dict[str, Any]:
    for host in range(2):
        network.shape(host, parse_link(link))
    findings: dict[str, Any] = on_both_hosts(network, [*DISTTRAIN, "profile", "--json"], options)
    return findings


def check_causes(network: Network) -> bool:
    write_line("| planted | named | computing | input | network | slower workers |\n| --- | --- | --- | --- | --- | --- |")
    named = []
    for planted, (link, options) in PLANTED.items():
        findings = profiled(network, link, [*STEADY_WORK, *options])
        named.append(findings["cause"])
        parts = " | ".join(f"{1000 * seconds:.0f} ms" for seconds in findings["step"].values())
        write_line(f"| {planted} | {findings['cause']} | {parts} |")
    return named == list(PLANTED)


def check_times(network: Network) -> bool:
    write_line("| link | exchange | `profile` | whole run | ratio |\n| --- | --- | --- | --- | --- |")
    for link in LINKS:
        for name, timed in profiled(network, link, [])["exchanges"].items():
            whole, ours = on_both_hosts(network, *WHOLE_RUNS[name]), timed["step_seconds"]
            write_line(f"| {link} | {name} | {1000 * ours:.0f} ms | {1000 * whole:.0f} ms | {ours / whole:.2f} |")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["causes", "times"])
    check = check_causes if parser.parse_args().what == "causes" else check_times
    check_machine()
    return isolated(lambda _: int(not check(Network([parse_link(FAST)] * 2))))


if __name__ == "__main__":
    sys.exit(main())
