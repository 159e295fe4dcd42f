"""``disttrain status``: monitors an elastic run through the log in its store. It only reads, so the run does not notice.

Begin with ``watch.py``, which connects to the store. ``reader.py`` follows the log in background threads, and adds the records of
rounds to ``history.py``. ``view.py`` turns both into a ``RunView``, the run's state at one moment.

Three outputs show that view: terminal text (``text.py``), JSON, and a live page (``page.py``, served by ``server.py``).
"""
