"""The planner, which finds the method that trains a model fastest on a cluster. See :func:`plan`."""

# question.py checks the arguments, and candidates.py lists the methods with their first estimates. trials.py simulates
# one candidate and race.py compares them. report.py presents the result, and command.py connects these steps.

import lazy_loader

# The public names are listed in __init__.pyi. Each is imported on first use, because child processes configure JAX
# after they have imported this package.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
