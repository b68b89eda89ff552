"""A figure that notebooks display automatically.

This module imports matplotlib, so import it only when a figure is drawn.
"""

from __future__ import annotations

import io

import matplotlib
from matplotlib.figure import Figure

from decentral.plotting.style import STYLE

PIXELS_PER_INCH = 80
"""The display resolution of a figure in a notebook.

Images are rendered at twice this resolution for high-density screens.
"""


class ShownFigure(Figure):
    """A matplotlib figure that a notebook displays once if it is the last value of a cell.

    The figure is not registered with pyplot, so it need not be closed and no backend displays
    it a second time.
    """

    def _repr_png_(self) -> tuple[bytes, dict[str, int]]:
        """Return the figure as a PNG image together with its display size, for Jupyter."""
        file = io.BytesIO()
        with matplotlib.rc_context(STYLE):
            self.savefig(file, format="png", dpi=2 * PIXELS_PER_INCH, metadata={"Software": None})
        width, height = (round(PIXELS_PER_INCH * inches) for inches in self.get_size_inches())
        return file.getvalue(), {"width": width, "height": height}
