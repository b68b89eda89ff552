"""The search for hyperparameters on separate seeds, before the run whose results are reported.

* ``options`` holds what the user asks for, which is the table ``[tune]`` of a spec.
* ``space`` derives the settings among which the search of one method chooses.
* ``sampler`` proposes the next points, given the results so far.
* ``trials`` prepares the runs of those points, and holds their results.
* ``search`` repeats these steps for every method, and saves its progress.
* ``report`` and ``saved_spec`` describe the chosen values, as notes and as a spec.
"""
