"""``disttrain status``: tells of an elastic run from its log alone. It only reads, so the run does not notice.

`watch.py` makes one view of the run (`view.py`). The lines on the screen, the JSON and the live page all show that view.
"""
