"""The commands ``invite`` and ``revoke``."""

from typing import Annotated

from cyclopts import Parameter

Owner = Annotated[str, Parameter(name="OWNER")]
Name = Annotated[str, Parameter(name="NAME")]


def invite(owner: Owner, name: Name, /) -> None:
    """Invite a site to a private run, before the run or during it, and print the line by which that site joins.

    Whoever uses the line first becomes that site, so send it over a channel that you trust. From then on, the line works only
    with the key that the site keeps in its working folder.

    Args:
        owner: The line that begins with owner-, or env:NAME or @FILE that holds it.
        name: The site's name, which the hub and all members see.
    """
    from disttrain.elastic.private import owning
    from disttrain.elastic.store.lines import parse_owner

    print(owning.invite(parse_owner(owner), name).text())


def revoke(owner: Owner, name: Name, /) -> None:
    """Expel a site from a private run, or withdraw its invitation. The others go on, with a new key.

    The site keeps what it has read, and its earlier updates stay in the model. Its name can be invited again.

    Args:
        owner: The line that begins with owner-, or env:NAME or @FILE that holds it.
        name: The name under which the site was invited.
    """
    from disttrain.elastic.private import owning
    from disttrain.elastic.store.lines import parse_owner

    owning.revoke(parse_owner(owner), name)
    print(f"Site {name} is revoked. It can neither write to the run nor read its later rounds.")
