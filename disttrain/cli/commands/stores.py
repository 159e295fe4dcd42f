"""The commands for the store of an elastic run: ``hub``, ``new-run``, ``continue-run``, ``list-runs`` and ``remove-run``.

The functions' docstrings are the commands' help, and `docs/commands.md` is generated from them.
"""

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from disttrain.cli.commands.options import OptionalOutput, Workers
from disttrain.core.errors import users_mistakes
from disttrain.core.log import logger, write_line

Address = Annotated[str, Parameter(name="ADDRESS")]


def hub(
    *,
    listen: str = "127.0.0.1:4242",
    folder: OptionalOutput = None,
    max_disk: str = "100GB",
    behind: str | None = None,
    coordinate: bool = False,
) -> None:
    """Serve a hub, through which the hosts of elastic runs exchange their rounds. Prints its address, for --hub.

    Any host that all can reach will do. The hub needs no GPU, and cannot read what it keeps. Started again with the same folder,
    it has the same address, and its runs go on.

    Args:
        listen: An address of this host and a port. 0.0.0.0:4242 or [::]:4242 lets other hosts in.
        folder: Where it keeps its objects, its certificate, and its address in the file `address`. Default: runs/hub.
        max_disk: The most that its objects may take.
        behind: The URL of a reverse proxy that terminates TLS, such as https://example.org/hub. The hub then speaks plain HTTP.
        coordinate: Also make a run, print its join line (its address and secret), and average its updates as its coordinator.
            When that run is over, make the next. The file `line` in the folder has the present join line. This host can then read
            these runs, and needs torch.
    """
    from disttrain.core.quantities import parse_size
    from disttrain.hub.server.serving import serve
    from disttrain.launch.coordinating_hub import check_installation, coordinate_runs

    with users_mistakes("--max-disk: "):
        max_disk_bytes = parse_size(max_disk)
    if coordinate:
        check_installation()
    serve(listen, folder or Path("runs/hub"), max_disk_bytes, behind, coordinate_runs if coordinate else None)


def new_run(hub: Annotated[str, Parameter(name="HUB")], /, *, min_workers: Workers | None = None, private: bool = False) -> None:
    """Make an empty run on a hub, in a bucket or in a shared folder, and print its join line.

    The join line holds the run's address and secret. Scripts join the run with it, and `disttrain train --elastic --hub LINE` can
    begin the run too. Wherever a join line is asked for, env:NAME or @FILE may stand in its place.

    Args:
        hub: The address that `disttrain hub` prints, s3://BUCKET/PATH, or a folder. Or env:NAME or @FILE that holds one.
        min_workers: The run waits while it has fewer sites. Scripts that divide one data set cut it into this many parts.
            Default: 1, and 3 for a private run.
        private: Make a run whose sites see only the mean of all updates, and never another site's own. Prints the owner's join
            line, OWNER. The run needs a hub, `disttrain coordinate OWNER`, and `disttrain invite OWNER NAME` for each site. No
            mean then has fewer updates than --min-workers.
    """
    from disttrain.hub.protocol.connection import as_user_errors
    from disttrain.hub.protocol.messages import RunTerms
    from disttrain.hub.protocol.rules import FEWEST_IN_A_MEAN
    from disttrain.hub.store.joining import new_line, new_private_line, open_store

    if private:
        write_line(new_private_line(hub, min_workers or FEWEST_IN_A_MEAN).text())
        if min_workers is None:
            logger.info(f"this run trains only while {FEWEST_IN_A_MEAN} sites are there, because a mean of fewer reveals their "
                        "updates. For two sites that accept this, make another run with --min-workers 2")  # fmt: skip
        return
    line = new_line(hub)
    if min_workers is not None and min_workers > 1:
        with as_user_errors(), open_store(line) as store:
            store.create("terms", RunTerms(least=min_workers).encode())
    write_line(line.text())


def continue_run(owner: Annotated[str, Parameter(name="OWNER")], address: Address, /) -> None:
    """Continue a private run of training scripts on the hub at ADDRESS, and print the owner's new join line.

    Use this command after the hub was lost or restored from a backup, after all sites have ended, or to move the run to another
    hub. Sites resume from their checkpoints, and keep their invitations and keys. A federated run does not need this command: its
    owner starts `disttrain federated` again.

    Args:
        owner: The join line that begins with owner-, or env:NAME or @FILE that holds it.
        address: The address that `disttrain hub` prints, or env:NAME or @FILE that holds it.
    """
    from disttrain.hub.private.continuing import continue_scripts, words_for_sites
    from disttrain.hub.store.join_lines import parse_owner, parse_private_hub

    before = parse_owner(owner)
    line = continue_scripts(before, parse_private_hub(address))
    write_line(line.text())
    logger.info("start `disttrain coordinate` with this line and its earlier options. Resume first the site that has the "
          f"newest checkpoint, and then the others. {words_for_sites(before, line)}")  # fmt: skip


def list_runs(address: Address, /) -> None:
    """List the runs that a hub keeps, with their size and age. This needs the hub's address, not a run's join line.

    Args:
        address: The address that `disttrain hub` prints, or env:NAME or @FILE that holds it.
    """
    from disttrain.hub.server import maintenance

    write_line(maintenance.list_runs(address))


def remove_run(address: Address, run: Annotated[str, Parameter(name="RUN")], /, *, force: bool = False) -> None:
    """Remove a run from a hub, for good. Its join line is void afterwards. The sites keep their checkpoints and results.

    Args:
        address: The address that `disttrain hub` prints, or env:NAME or @FILE that holds it.
        run: Its name, as `disttrain list-runs` shows it. Or its join line, or env:NAME or @FILE that holds that.
        force: Remove it even if it has been written to in the last 30 seconds. Sites that still train lose the run.
    """
    from disttrain.hub.server import maintenance

    write_line(maintenance.remove_run(address, run, force))
