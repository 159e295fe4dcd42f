"""Federated rounds between real sites, in the log of a private run. The owner's process is its coordinator.

::

    terms.py       which settings the owner decides, and which only a site does
    owner.py       the server: a Federation whose replies come from sites. calling.py: whom a round asks, and when it closes
                   roll.py: its sites. standing.py: from which state it goes on, also if the hub has lost the run
    site.py        a client. following.py: its place in the log. alone.py: what it would learn by itself
    messages.py    the objects that these add to the log. replies.py: a site's payload
    states.py      what survives a restart. books.py: the screen and the run's folder. kept_model.py: its weights

The algorithms are those of ``disttrain.federated``, unchanged. ``cli/launch/federated.py`` has the two commands.
"""
