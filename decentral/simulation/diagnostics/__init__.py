"""The checks of a run.

A *check* is a function that yields *findings*, which are messages for the user.

To add one, write it in the module for the moment at which it can decide, and list it in that
module's ``CHECKS``:

* ``before_events``: the inputs, rates and step sizes are known. A check takes the ``Setup``.
* ``after_events``: the ``Setup`` has its events too. ``replay`` runs only the ``REPLAY_CHECKS``.
* ``after_run``: the metrics are known too. A check takes the ``Ending``.

Every finding is issued as a warning that starts with the run's name, and is kept
in ``Result.warnings``.
"""
