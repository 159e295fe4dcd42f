"""Starts a run on a store, and opens the store of a run. The rest of disttrain needs only the names here."""

from disttrain.elastic.store.atomicity import check_atomic
from disttrain.elastic.store.base import Store, StoreError
from disttrain.elastic.store.buckets import BucketStore, FolderStore, with_settings
from disttrain.elastic.store.hub_client import HubStore
from disttrain.elastic.store.lines import HubAddress, JoinLine, parse_hub
from disttrain.elastic.store.places import BucketPlace, HubPlace
from disttrain.elastic.store.sealing import SealedStore
from disttrain.elastic.store.secret import Secret
from disttrain.elastic.store.serving import OwnHub
from disttrain.errors import UserError

__all__ = ["JoinLine", "OwnHub", "new_line", "open_store"]


def new_line(hub: str) -> JoinLine:
    """Makes an empty run with a new secret. Raises ``UserError`` if the place cannot be reached, or cannot keep a run.

    Args:
        hub: A hub's address, ``s3://BUCKET/PATH`` or a folder, or ``env:NAME`` or ``@FILE`` that holds one.
    """
    target = parse_hub(hub)
    if isinstance(target, BucketPlace):
        target = with_settings(target)
    line = JoinLine(Secret.new(), target.place if isinstance(target, HubAddress) else target)
    try:
        with _unsealed(line) as store:
            if isinstance(store, HubStore) and isinstance(target, HubAddress):
                store.register(target.secret)
                return line
            if isinstance(store, FolderStore):
                store.register()
            check_atomic(store, str(line.place))
            return line
    except StoreError as error:
        raise UserError(str(error)) from None


def open_store(line: JoinLine) -> Store:
    """Returns the run's sealed store, without connecting. Raises ``UserError`` if a bucket's credentials are missing."""
    return SealedStore(_unsealed(line), line.secret, str(line.place))


def _unsealed(line: JoinLine) -> Store:
    if isinstance(line.place, HubPlace):
        return HubStore(line.place, line.secret)
    if isinstance(line.place, BucketPlace):
        return BucketStore(line.place, line.secret.run)
    return FolderStore(line.place, line.secret.run)
