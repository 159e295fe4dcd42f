"""Changes to the product for the stream sanitizer's tests. Each runs in a case's own process, before its training."""

from disttrain.integrations import meshes
from disttrain.routes.base import Route
from disttrain.routes.hybrid.proof import ReductionProof
from disttrain.worlds import side_stream
from disttrain.worlds.side_stream import SideStream


def noting_routes(file, change=None):
    """Lets every new route write the name of its class to ``file``."""

    def new(route, *_, **__):
        with file.open("a") as names:
            print(route.__name__, file=names)
        return object.__new__(route)

    Route.__new__ = new
    if change is not None:
        change()


def hosts_are_unequal():
    """Sharded hosts then have no peers, and each relays through its leader. The instrument's own hosts are all equal."""
    divide = meshes.divide
    meshes.divide = lambda *arguments: divide(*arguments)._replace(peers=None)


# --- planted races -----------------------------------------------------------------------------------------------------------


def a_job_does_not_wait_for_its_arguments():
    running = SideStream.running
    SideStream.running = lambda stream, ready, lent=(): running(stream, None, lent)


def nobody_waits_for_a_jobs_result():
    hand_over = SideStream.hand_over
    SideStream.hand_over = lambda stream, result, ready: hand_over(stream, result, stream.mark())


def nobody_calls_record_stream():
    assert callable(side_stream._keep)
    side_stream._keep = lambda tensors, stream: None


def nobody_holds_a_jobs_arguments():
    hold = SideStream.hold
    SideStream.hold = lambda stream, lent: hold(stream, ())


def nobody_takes_a_result_back():
    assert callable(SideStream.wait_for_the_caller)
    SideStream.wait_for_the_caller = lambda stream: None


def the_proof_does_not_wait_for_fsdp():
    reduced = ReductionProof._reduced

    def without_waiting(proof, call, piece, by_fsdp):
        call.group.synchronize = lambda: None
        return reduced(proof, call, piece, by_fsdp)

    ReductionProof._reduced = without_waiting
