"""The ``decentral`` command."""
