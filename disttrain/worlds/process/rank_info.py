"""Reads this process's rank and world size from the environment variables of torchrun, Kubernetes or `disttrain train`.

Some fields concern only elastic runs. There a worker is a site, and has several processes if it shards its model. It finds the
run by a join line.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Self

from disttrain.core.errors import UserError

TORCHRUN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
SIGNS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "TORCHELASTIC_RUN_ID")
"""Variables that show that a launcher has given this process a rank. An address alone does not: users often export it by hand."""
KUBERNETES = "KUBERNETES_SERVICE_HOST"
"""Kubernetes sets it in every pod."""
OTHERS = {  # variables with the number of processes, set by launchers whose ranks are not used here
    "OMPI_COMM_WORLD_SIZE": "Open MPI's mpirun",
    "PMI_SIZE": "MPICH's mpirun",
    "SLURM_STEP_NUM_TASKS": "srun",
}
SCRIPTS_FOLDER = "DISTTRAIN_FOLDER"
"""Names the run folder that the launcher has made, for a user's script whose config names none."""
TRUE_LOCAL_RANK = "DISTTRAIN_LOCAL_RANK"
"""Has the local rank of an emulated host's worker. If it shares a GPU, its ``LOCAL_RANK`` is the number of that GPU."""
# disttrain's launcher passes the fields of RankInfo that torchrun lacks in these variables.
MEETING_POINT = "DISTTRAIN_MEETING_POINT"
PROCESSES = "DISTTRAIN_PROCESSES"
ATTEMPT = "DISTTRAIN_ATTEMPT"


@dataclass(frozen=True)
class RankInfo:
    """This process's rank among all workers. The defaults describe a single process without a launcher."""

    rank: int = 0
    world_size: int = 1
    local_rank: int = 0
    local_world_size: int = 1
    launcher: str = "none"
    restarts: int = 0
    """The number of times that the launcher has restarted all processes."""
    max_restarts: int = 0
    meeting_point: str = field(default="", repr=False)
    """The join line of an elastic run, with its secret. Its newcomers have ranks from ``world_size`` on."""
    site_name: str | None = None
    """The site's name, as the user has given it to a script that joins an elastic run by itself."""
    processes: int = 0
    """The number of processes of this worker of an elastic run, if it is sharded; else 0. ``local_rank`` tells them apart."""
    site: "RankInfo | None" = None
    """This process's ranks under torchrun, in a sharded script that joins an elastic run by itself."""
    attempt: int | None = None
    """The attempt of the elastic run in which ``rank`` is this worker's number; None for the newest."""

    def in_its_site(self) -> "RankInfo":
        """Returns this process's ranks in torch's default group. In an elastic run, that has only its own worker's processes."""
        if self.site is not None:
            return self.site
        if not self.meeting_point:
            return self
        size = self.processes or 1
        return replace(self, rank=self.local_rank, world_size=size, local_world_size=size, meeting_point="")

    @property
    def one_host(self) -> bool:
        return self.local_world_size == self.world_size

    def variables(self, address: str, port: int) -> dict[str, str]:
        """The environment variables from which torch and :meth:`from_environment` read these ranks.

        The workers meet in a store at ``address`` and ``port``, which the launcher has opened already.
        """
        return {
            "RANK": str(self.rank), "WORLD_SIZE": str(self.world_size), "LOCAL_RANK": str(self.local_rank),
            "LOCAL_WORLD_SIZE": str(self.local_world_size), "MASTER_ADDR": address, "MASTER_PORT": str(port),
            "TORCHELASTIC_USE_AGENT_STORE": "True", "TORCHELASTIC_RESTART_COUNT": str(self.restarts),
            MEETING_POINT: self.meeting_point, PROCESSES: str(self.processes),
            ATTEMPT: "" if self.attempt is None else str(self.attempt),
        }  # fmt: skip

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Self:
        """Reads the variables of torchrun or a Kubernetes PyTorchJob; without any of them, this process is the only worker."""
        _refuse_other_launchers(environment)
        if not any(name in environment for name in SIGNS):
            return cls()
        missing = [name for name in TORCHRUN if name not in environment]
        in_a_pod = missing == ["LOCAL_RANK", "LOCAL_WORLD_SIZE"] and KUBERNETES in environment
        if missing and not in_a_pod:
            given = ", ".join(name for name in (*TORCHRUN, "TORCHELASTIC_RUN_ID") if name in environment)
            lacks = f"{', '.join(missing)} {'is' if len(missing) == 1 else 'are'} missing"
            raise UserError(f"this process seems to be started by torchrun, or by a Kubernetes PyTorchJob ({given} set), but "
                            f"{lacks}: start it by torchrun or by `disttrain train`")  # fmt: skip
        info = cls(
            rank=_integer(environment, "RANK"),
            world_size=_integer(environment, "WORLD_SIZE"),
            local_rank=_integer(environment, TRUE_LOCAL_RANK if TRUE_LOCAL_RANK in environment else "LOCAL_RANK", "0"),
            local_world_size=_integer(environment, "LOCAL_WORLD_SIZE", "1"),
            launcher="kubernetes" if in_a_pod else "torchrun",
            restarts=_integer(environment, "TORCHELASTIC_RESTART_COUNT", "0"),
            max_restarts=_integer(environment, "TORCHELASTIC_MAX_RESTARTS", "0"),
            meeting_point=environment.get(MEETING_POINT, ""),
            processes=_integer(environment, PROCESSES, "0"),
            attempt=_integer(environment, ATTEMPT) if environment.get(ATTEMPT) else None,
        )
        ranks_fit = info.rank < info.world_size and info.local_rank < info.local_world_size <= info.world_size
        if ranks_fit or info.meeting_point:  # a newcomer to an elastic run has a rank from world_size on
            return info
        raise UserError(f"the ranks contradict each other: RANK={info.rank} of WORLD_SIZE={info.world_size}, "
                        f"LOCAL_RANK={info.local_rank} of LOCAL_WORLD_SIZE={info.local_world_size}")  # fmt: skip


def _integer(environment: Mapping[str, str], name: str, default: str = "") -> int:
    value = environment.get(name, default)
    if not value.isdecimal():
        raise UserError(f"{name}={value!r} is not a number; torchrun sets it")
    return int(value)


def refuse_torchrun(environment: Mapping[str, str], launcher: str) -> None:
    """Raises UserError if a process that got its rank from ``launcher`` has torchrun's variables too."""
    signs = [f"{name}={environment[name]}" for name in SIGNS if name in environment]
    if signs:
        raise UserError(f"two launchers claim this process: {launcher} and torchrun ({', '.join(signs)}): use one of them")


def others(environment: Mapping[str, str]) -> dict[str, str]:
    """Other launchers that have started several processes, by the variable that says so."""
    sizes = {variable: environment.get(variable, "") for variable in OTHERS}
    return {name: f"{OTHERS[name]} ({name}={size})" for name, size in sizes.items() if size.isdecimal() and int(size) > 1}


def _refuse_other_launchers(environment: Mapping[str, str]) -> None:
    for variable, launcher in others(environment).items():
        by_slurm = variable == "SLURM_STEP_NUM_TASKS"
        if by_slurm and any(name in environment for name in SIGNS):
            continue  # one torchrun per Slurm task is the usual way
        refuse_torchrun(environment, launcher)
        mpi = "`python -m mpi4py -m disttrain.launch.mpi CONFIG` instead, or one `torchrun` per host without MPI"
        slurm = "one `torchrun` per host instead, as slurm.sbatch of `disttrain init launchers` does"
        raise UserError(f"{launcher} started several processes, which would train without knowing of each other: "
                        f"let it start {slurm if by_slurm else mpi}")  # fmt: skip
