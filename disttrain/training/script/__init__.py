"""``disttrain.Run``, around a loop of the user's."""
