"""``thin_link``, and the parts that it uses."""
