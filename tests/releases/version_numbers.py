"""The version numbers of the present code: its own, and those of everything that it stores or sends."""

import disttrain
from disttrain.core import versions
from disttrain.hub.protocol.messages import PROTOCOL

FORMATS = [each for each in vars(versions).values() if isinstance(each, versions.Format)]


def numbers():
    return {"release": disttrain.__version__, "formats": {each.name: each.version for each in FORMATS} | {"protocol": PROTOCOL}}
