"""The calls that a run folder receives, and the stored work that they reuse.

    request, versions of stored work ──> plan ──> execute ──> storage

``docs/architecture.md`` has the order in which to read these modules.
"""
