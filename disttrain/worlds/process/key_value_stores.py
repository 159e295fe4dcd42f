"""Torch's key-value stores, which its type stubs leave out. The processes of a run use them to find each other."""

import socket

from torch.distributed import PrefixStore, Store, TCPStore, distributed_c10d  # type: ignore[attr-defined]

from disttrain.core.older_torch import LIBUV_TAKES_A_SOCKET

__all__ = ["PrefixStore", "Store", "TCPStore", "default_store", "serve_store"]


def default_store() -> Store:
    """The store in which the processes of torch's default group have met."""
    return distributed_c10d._get_default_store()


def serve_store(one_host: bool) -> TCPStore:
    """Serves a store at a port that the system chooses; with ``one_host``, other hosts cannot reach it.

    Torch's server listens on all interfaces, whatever its ``host_name``, and accepts every connection. So it is given a socket
    that is bound to the loopback.
    """
    if not one_host:
        return TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    listener = socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    return TCPStore(
        "127.0.0.1",
        port,
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        use_libuv=LIBUV_TAKES_A_SOCKET,
    )
