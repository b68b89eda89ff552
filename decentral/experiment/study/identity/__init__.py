"""The hashes and the settings by which a call recognizes its methods in stored work."""
