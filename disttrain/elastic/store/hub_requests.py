"""The requests that a hub understands. All carry ``Authorization: Bearer TOKEN``.

Paths begin with ``ROOT``, after whatever a reverse proxy puts before it.

============================  =========  ======================================================
request                       token of   answer
============================  =========  ======================================================
``POST RUN/``                 the hub    201: the hub keeps this run from now on
``PUT RUN/NAME``              the run    201: created. 412: the name is taken
``GET RUN/NAME?wait=SECONDS`` the run    200: the object. 404: it did not appear in time
``GET RUN/PREFIX/``           the run    200: the names, one in each line
``DELETE RUN/PREFIX/``        the run    204
============================  =========  ======================================================

Other answers have a sentence for the user as their body. 408, 429 and those from 500 on may pass, and the others will not.
"""

ROOT = "/disttrain.v1/"
HUB_HEADER = "Disttrain-Hub"
"""Marks the hub's own answers. A proxy's 404 must not be taken for a missing object."""
PROGRESS_HEADER = "Disttrain-Progress"
"""Asks for interim answers while an upload arrives. A proxy that buffers would otherwise hide that it moves."""
MAX_LISTING_BYTES = 64 * 2**20


def may_pass(status: int) -> bool:
    return status in (408, 429) or status >= 500
