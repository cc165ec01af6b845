"""From the images of a row, in whatever layout, to image ids among the tokens of its prompt."""
