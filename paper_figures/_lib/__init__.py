"""Code that the figure scripts share."""
