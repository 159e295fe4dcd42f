"""Creates a run in a store, and opens the store of an existing run. This is the entry point of ``hub.store``."""

from disttrain.core.errors import UserError
from disttrain.hub.server.serving import OwnHub
from disttrain.hub.store.atomicity import check_atomic
from disttrain.hub.store.base import Store, StoreError
from disttrain.hub.store.buckets import BucketStore, FolderStore, with_settings
from disttrain.hub.store.hub_client import HubStore
from disttrain.hub.store.join_lines import HubAddress, JoinLine, OwnerLine, SiteLine, parse_hub, parse_private_hub
from disttrain.hub.store.places import BucketPlace, HubPlace
from disttrain.hub.store.sealing import SealedStore
from disttrain.hub.store.secret import Secret

__all__ = ["JoinLine", "OwnHub", "new_line", "new_private_line", "open_store"]


def new_line(hub: str) -> JoinLine:
    """Makes an empty run, and returns its join line. Raises ``UserError`` if the store cannot be reached, or cannot keep a run.

    Args:
        hub: A hub's address, ``s3://BUCKET/PATH`` or a folder, or ``env:NAME`` or ``@FILE`` that holds one.
    """
    target = parse_hub(hub)
    if isinstance(target, BucketPlace):
        target = with_settings(target)  # the endpoint and region, from AWS's environment variables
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


def new_private_line(hub: str, least: int) -> OwnerLine:
    """Makes an empty private run, whose rounds wait for ``least`` sites. Raises ``UserError`` as :func:`new_line` does."""
    from disttrain.hub.private.owner import new_run

    return new_run(parse_private_hub(hub), least)


def open_store(line: JoinLine, redeems: bool = True) -> Store:
    """Returns the run's encrypted store. Raises ``UserError`` if a bucket's credentials are missing, or a site is no member.

    A site's invitation connects at once, and other lines when the store is first used. With ``redeems``, an unused invitation is
    redeemed, and the call waits until the owner has admitted the site. Otherwise an unused invitation raises ``UserError``.
    """
    if isinstance(line, OwnerLine | SiteLine):
        from disttrain.hub.private import invitations, owner

        return owner.open_as_owner(line) if isinstance(line, OwnerLine) else invitations.open_as_site(line, redeems)
    return SealedStore(_unsealed(line), line.secret, str(line.place))


def _unsealed(line: JoinLine) -> Store:
    if isinstance(line.place, HubPlace):
        return HubStore(line.place, line.secret)
    if isinstance(line.place, BucketPlace):
        return BucketStore(line.place, line.secret.run)
    return FolderStore(line.place, line.secret.run)
