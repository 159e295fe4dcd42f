"""The server of ``disttrain hub``: an HTTPS store of write-once objects, through which the workers of elastic runs communicate.

Begin with `serving.py`, which starts it, and `handlers.py`, which answers the requests of `hub/store/hub_requests.py`. `disk.py`
keeps the objects, `quota.py` limits their space, and `access_control.py` checks requests to private runs. `maintenance.py` is a
client, for the commands that list and remove runs.
"""
