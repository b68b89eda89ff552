"""Helpers without a public interface: files, caches, compilation, jaxprs, units, and the private
APIs of other packages.
"""
